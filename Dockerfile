# worldreel with its locked dependencies, for one machine or for pipelines/kuberay.yaml. See docs/install.md.
# Its torch runs on a CPU, and on NVIDIA GPUs with driver 580 or newer.
# The image names its commit only if it is built from an archive: git archive HEAD | docker build --tag worldreel -
FROM python:3.14-slim

# torch.compile needs a compiler, and KubeRay's health checks call wget.
RUN apt-get update && apt-get install --yes --no-install-recommends g++ wget && rm -rf /var/lib/apt/lists/*

COPY . /opt/worldreel
# KubeRay's health checks and autoscaler need ray[default].
RUN pip install --no-cache-dir --constraint /opt/worldreel/constraints/cpu.txt "/opt/worldreel[cluster]" "ray[default]"

RUN useradd --create-home --uid 1000 worldreel
USER worldreel
WORKDIR /home/worldreel

# The recipe whose weights the image holds. `embedded` has none.
ARG RECIPE=open
RUN worldreel tools weights fetch --recipe "$RECIPE"

CMD ["worldreel", "--help"]

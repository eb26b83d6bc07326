"""The transformer that ships without its geometry channels, as the one base model of all arms of an ablation on rooms.

python tests/benchmarks/video_half.py base
worldreel evaluate ablate rooms:2000 arms --recipe rooms-arms --set model.base=base --arms without_geometry_latent,full --clips 40
"""

import sys
from dataclasses import replace

from pipelines.train.generate import SHIPPED
from train.models import parts


def main(folder: str) -> None:
    models = parts.load(SHIPPED / "model")
    wide, channels, state = models.dit, models.base.channels, models.dit.state_dict()
    narrow = type(wide).from_config(wide.config, in_channels=2 * channels, out_channels=channels)
    # geometry follows the video in the channels of the first layer, and in the rows of the last
    narrow.load_state_dict(
        {name: state[name][tuple(map(slice, one.shape))] for name, one in narrow.state_dict().items()}
    )
    config = models.config.changed(geometry_latent=False, warp=False, upscale=1)
    replace(models, config=config, dit=narrow).save(folder, only=("vae", "text_encoder", "transformer"))


if __name__ == "__main__":
    main(*sys.argv[1:])

"""Commands that earlier releases had at the top level. They keep working there, hidden from `--help`."""

from . import evaluate, experiments, tools
from .common import app

for _command in (
    tools.caption,
    tools.embed,
    tools.score,
    tools.datasets,
    tools.check_cluster,
    tools.cache_text,
    evaluate.audit,
    evaluate.calibrate,
    experiments.ablate,
    experiments.sweep,
):
    app.command(hidden=True)(_command)
app.add_typer(tools.weights_app, name="weights", hidden=True)

"""`python -m worldreel.pipelines.cli`."""

from . import main

main()

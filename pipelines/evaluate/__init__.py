"""Everything that measures labels, verdicts and models. Only the command line imports this package."""

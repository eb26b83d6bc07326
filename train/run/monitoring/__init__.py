"""Shows how a run is doing: its log, its errors against trivial baselines, and images of samples and previews."""

"""From a video to clips: its layout, its shots, and the cheap tests that come before any label."""

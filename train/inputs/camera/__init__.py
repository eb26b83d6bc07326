"""The condition that makes a generated camera follow a path."""

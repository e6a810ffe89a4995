"""The version of synod, as in pyproject.toml. Reading the package's metadata instead would slow down every start."""

__version__ = "0.12.0"

"""An order service that runs as several instances."""

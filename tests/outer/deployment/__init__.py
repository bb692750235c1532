"""Docker Compose, the Helm chart and the packages."""

"""The pytest plugins that select, isolate and report the suites."""

"""The chat library in pages that a browser caches or freezes.

WebKit, the engine of Safari, needs Debian's `webkit2gtk-driver` and `xvfb`, which only `.ci/run --long tools` installs.
"""

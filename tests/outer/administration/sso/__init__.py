"""Operators sign on to the dashboard in a headless browser, through a real OpenID Connect provider. It needs Glewlwyd, Chromium, Node and OpenSSL."""

"""An operator uses the dashboard of three nodes in a headless browser. It needs Chromium, Node, HAProxy, the Mosquitto clients and OpenSSL.

The tests find elements by the names that a screen reader would say. They share one cluster and one page, and the files run in the order of their numbers.
"""

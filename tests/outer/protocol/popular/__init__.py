"""Node-RED, paho and MQTT.js with overlapping subscriptions, bursts, a slow link and oversized messages, and the manual's nginx configuration.

It needs Node, Node-RED, nginx and OpenSSL.
"""

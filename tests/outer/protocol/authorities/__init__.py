"""The CAs of client certificates: revocation lists against `openssl verify`, and the guide to renewing a CA."""

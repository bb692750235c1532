"""With the default settings, a request has its promised result or is refused. The suite needs `mosquitto_ctrl`."""

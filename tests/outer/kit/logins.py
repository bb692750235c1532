"""What nodes ask about clients, as far as tests need it: tokens, a web service that decides who comes in, a host that hangs."""

import base64
import hashlib
import hmac
import json
import socket
import threading
import time

SECRET = "0123456789abcdef0123456789abcdef"


def token(claims, header=None):
    """Signed with the secret (HS256); good for a minute."""
    header = {"alg": "HS256", "typ": "JWT", **(header or {})}
    claims = {"sub": "ann", "exp": int(time.time()) + 60, **claims}
    signed = b".".join(encoded(json.dumps(part).encode()) for part in (header, claims))
    return (signed + b"." + encoded(hmac.digest(SECRET.encode(), signed, hashlib.sha256))).decode()


def encoded(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=")


def rules(count):
    return [{"permission": "allow", "action": "all", "topic": f"groups/{number}/#"} for number in range(count)]


class Service:
    """A web service that answers every question with `answer`, once on each connection, and closes it when the second question comes: as
    servers do whose patience with an idle connection ends at that moment. Without an answer, it hangs."""

    def __init__(self, answer=None):
        self.answer = answer
        self.heads = []
        self.open = []
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self.listener.getsockname()[1]}/"

    def __enter__(self):
        threading.Thread(target=self.accept, daemon=True).start()
        return self

    def __exit__(self, *error):
        self.listener.close()
        for connection in self.open:
            connection.close()

    def accept(self):
        while True:
            try:
                connection, _ = self.listener.accept()
            except OSError:
                return
            self.open.append(connection)
            if self.answer is not None:
                threading.Thread(target=self.serve, args=(connection,), daemon=True).start()

    def serve(self, connection):
        with connection:
            question = b""
            while b"\r\n\r\n" not in question or len(question.split(b"\r\n\r\n", 1)[1]) < content_length(question):
                more = connection.recv(65536)
                if not more:
                    return
                question += more
            self.heads.append(question.split(b"\r\n\r\n")[0].decode().lower())
            body = json.dumps(self.answer).encode()
            connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n" % len(body) + body)
            connection.recv(1)


def content_length(question):
    head = question.split(b"\r\n\r\n")[0].lower()
    return int(head.split(b"content-length:")[1].split(b"\r\n")[0]) if b"content-length:" in head else 0

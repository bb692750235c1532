"""librdkafka's mock cluster, read by `kcat`, and gates in front of it that add what the mock lacks: TLS, SASL, quotas and limits."""

import json
import re
import struct
import subprocess
import threading
import time

import scramp

from kit.gate import LOSES_ANSWERS, Gate, spawn
from report import check

TOPIC = "events"
USER, PASSWORD = "magpie", "pass,word=1"
PRODUCE, METADATA, SASL_HANDSHAKE, API_VERSIONS, SASL_AUTHENTICATE = 0, 3, 17, 18, 36
NOT_LEADER, UNSUPPORTED_SASL_MECHANISM, SASL_AUTHENTICATION_FAILED = 6, 33, 58


class MockCluster:
    """`kcat` hosts the cluster and consumes from it all the time, because it keeps only 5 MiB of each partition."""

    def __init__(self):
        self.records = []
        self.port = None
        self.has_topic = threading.Event()

    def __enter__(self):
        # With a mock cluster, librdkafka ignores the bootstrap servers.
        command = ["kcat", "-b", "127.0.0.1", "-X", "test.mock.num.brokers=1", "-X", "fetch.wait.max.ms=50", "-X", "check.crcs=true",
                   "-C", "-t", TOPIC, "-o", "beginning", "-J", "-u"]
        self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        spawn(self._read_records)
        spawn(self._read_log)
        if not self.has_topic.wait(60):
            self.__exit__()
            check(False, "kcat did not start its mock cluster")
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()

    def _read_log(self):
        for line in self.process.stderr:
            if found := re.search(r"replaced with 127\.0\.0\.1:(\d+)", line):
                self.port = int(found[1])
            elif "Reached end of topic" in line:
                self.has_topic.set()

    def _read_records(self):
        for line in self.process.stdout:
            record = json.loads(line)
            flat = record.get("headers", [])
            self.records.append({**record, "headers": dict(zip(flat[::2], flat[1::2]))})


class KafkaGate(Gate):
    """Advertises itself as the broker. With `tls`, a server context, it requires TLS; with `mechanism`, SASL as Kafka does."""

    def __init__(self, host, upstream_port, tls=None, mechanism=None):
        super().__init__(host, upstream_port)
        self.tls, self.mechanism = tls, mechanism
        self.url = f"kafka://{host}:{self.port}/{TOPIC}"

    def relay(self, client, upstream):
        # On a copy of the socket, so that the gate can still shut it down.
        with self.tls.wrap_socket(client.dup(), server_side=True) if self.tls else client.dup() as stream:
            self._relay_frames(stream.makefile("rwb"), upstream.makefile("rwb"))

    def produce(self, upstream, request):
        """Returns the response, or nothing to close the connection."""
        return exchange(upstream, request)

    def _relay_frames(self, client, upstream):
        login = Login(self.mechanism)
        while request := read_frame(client):
            key, version, client_id_bytes = struct.unpack_from(">hh4xh", request)
            body = request[10 + max(client_id_bytes, 0):]
            if key in (SASL_HANDSHAKE, SASL_AUTHENTICATE):
                write_frame(client, request[4:8] + (login.handshake(body[2:]) if key == SASL_HANDSHAKE else login.step(body[4:])))
                continue
            if key != API_VERSIONS and not login.is_done:
                return
            self.hold_request()
            response = (self.produce if key == PRODUCE else exchange)(upstream, request)
            if not response or key == PRODUCE and self.mode == LOSES_ANSWERS:
                return
            if key == METADATA:
                response = response.replace(address("127.0.0.1", self.upstream_port), address(self.host, self.port))
            elif key == API_VERSIONS and version < 3:
                count = int.from_bytes(response[6:10]) + 2
                response = response[:6] + struct.pack(">i6h", count, SASL_HANDSHAKE, 0, 1, SASL_AUTHENTICATE, 0, 0) + response[10:]
            write_frame(client, response)


class StrictGate(KafkaGate):
    """Has a quota of records a second, a partition without a leader, or a limit on requests, for Produce version 7."""

    def __init__(self, host, upstream_port):
        super().__init__(host, upstream_port)
        self.quota = self.leaderless = self.request_bytes_max = None
        self.muted_until = self.early = self.refusals = 0

    def produce(self, upstream, request):
        if self.request_bytes_max and len(request) > self.request_bytes_max:
            return b""
        self.early += time.monotonic() < self.muted_until
        at = request.index(string(TOPIC)) + len(string(TOPIC))
        head, rest, batches = request[:at], request[at + 4:], {}
        while rest:
            partition, length = struct.unpack_from(">ii", rest)
            batches[partition], rest = rest[:8 + length], rest[8 + length:]
        leaderless = self.leaderless
        refused = [struct.pack(">ih24x", leaderless, NOT_LEADER)] if batches.pop(leaderless, None) else []
        self.refusals += len(refused)
        response = exchange(upstream, head + len(batches).to_bytes(4) + b"".join(batches.values()))
        # The record count ends the header of a batch.
        throttle_s = sum(int.from_bytes(batch[65:69]) for batch in batches.values()) / self.quota if self.quota else 0
        self.muted_until = time.monotonic() + int(throttle_s * 1000) / 1000
        at = 8 + len(string(TOPIC))
        return b"".join([response[:at], (len(batches) + len(refused)).to_bytes(4), response[at + 4:-4], *refused, int(throttle_s * 1000).to_bytes(4)])


class Login:
    """The server's side of one connection's SASL exchange. SCRAM is scramp's."""

    def __init__(self, mechanism):
        self.mechanism, self.is_done, self.scram = mechanism, mechanism is None, None

    def handshake(self, wanted):
        error = 0 if wanted.decode() == self.mechanism else UNSUPPORTED_SASL_MECHANISM
        return struct.pack(">hi", error, 1) + string(self.mechanism or "")

    def step(self, message):
        try:
            error, answer = 0, self._answer(message.decode()).encode()
        except (scramp.ScramException, PermissionError):
            error, answer = SASL_AUTHENTICATION_FAILED, b""
        return struct.pack(">hhi", error, -1, len(answer)) + answer

    def _answer(self, message):
        if self.mechanism == "PLAIN":
            if message != f"\0{USER}\0{PASSWORD}":
                raise PermissionError
            self.is_done = True
            return ""
        if self.scram is None:
            mechanism = scramp.ScramMechanism(self.mechanism)
            self.scram = mechanism.make_server({USER: mechanism.make_auth_info(PASSWORD, 4096)}.__getitem__)
            self.scram.set_client_first(message)
            return self.scram.get_server_first()
        self.scram.set_client_final(message)
        self.is_done = True
        return self.scram.get_server_final()


def exchange(upstream, request):
    write_frame(upstream, request)
    return read_frame(upstream)


def read_frame(stream):
    return stream.read(int.from_bytes(stream.read(4)))


def write_frame(stream, frame):
    stream.write(len(frame).to_bytes(4) + frame)
    stream.flush()


def string(text):
    return len(text).to_bytes(2) + text.encode()


def address(host, port):
    return string(host) + port.to_bytes(4)

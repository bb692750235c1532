"""An S3 server in memory with the documented demands of real ones: Object Lock, no bulk delete, no checksums, and a slow link."""

import base64
import contextlib
import hashlib
import http.server
import itertools
import json
import os
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from urllib.parse import parse_qs, urlsplit

import pytest

from kit.programs import run
from storage.backups.taking import backup

pytestmark = pytest.mark.default

PLACE = "s3://bucket/magpie"
MODIFIED = {"Last-Modified": "Thu, 31 Dec 2026 00:00:00 GMT", "ETag": '"1"'}


@dataclass
class Bucket:
    """With a lock, it has versions and demands checksums. Without, it refuses them."""

    has_lock: bool
    is_readable: bool = True
    bytes_per_s: float = float("inf")
    objects: dict[str, bytes] = field(default_factory=dict)
    uploads: dict[str, dict[int, bytes]] = field(default_factory=dict)
    link: threading.Lock = field(default_factory=threading.Lock)


def handler(bucket: Bucket) -> type[http.server.BaseHTTPRequestHandler]:
    upload_ids = itertools.count()

    class Handler(http.server.BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def log_message(self, *_: object) -> None:
            pass

        def reply(self, status: int, body: bytes | str = b"", **headers: str) -> None:
            body = body.encode() if isinstance(body, str) else body
            self.send_response(status)
            for name, value in (MODIFIED | headers | {"Content-Length": str(len(body))}).items():
                self.send_header(name.replace("_", "-"), value)
            self.end_headers()
            self.wfile.write(body * (self.command != "HEAD"))

        def serve(self) -> None:
            url, body = urlsplit(self.path), bytearray()
            key, query = url.path.removeprefix("/bucket/"), {name: values[0] for name, values in parse_qs(url.query, True).items()}
            while rest := int(self.headers.get("Content-Length", 0)) - len(body):
                body += (chunk := self.rfile.read(min(rest, 1 << 14)))
                with bucket.link:
                    time.sleep(len(chunk) / bucket.bytes_per_s)
            if "delete" in query:
                self.reply(501, "<Error><Code>NotImplemented</Code></Error>")
            elif "list-type" in query:
                entries = (f"<Contents><Key>{name}</Key><Size>{len(data)}</Size><LastModified>2026-12-31T00:00:00Z</LastModified></Contents>"
                           for name, data in sorted(bucket.objects.items()) if name.startswith(query.get("prefix", "")))
                self.reply(200, f"<ListBucketResult>{''.join(entries)}</ListBucketResult>")
            elif "uploads" in query:
                bucket.uploads[upload := str(next(upload_ids))] = {}
                self.reply(200, f"<InitiateMultipartUploadResult><UploadId>{upload}</UploadId></InitiateMultipartUploadResult>")
            elif "uploadId" in query:
                self.continue_upload(key, query, bytes(body))
            elif self.command == "DELETE":
                del bucket.objects[key]
                self.reply(204)
            else:
                self.read(key)

        do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve

        def continue_upload(self, key: str, query: dict[str, str], body: bytes) -> None:
            if self.command != "PUT":
                parts = bucket.uploads.pop(query["uploadId"])
                if self.command == "POST":
                    bucket.objects[key] = b"".join(parts[number] for number in sorted(parts))
                return self.reply(200, '<CompleteMultipartUploadResult><ETag>"1"</ETag></CompleteMultipartUploadResult>')
            checksum = self.headers.get("x-amz-checksum-sha256")
            if bucket.has_lock and checksum != base64.b64encode(hashlib.sha256(body).digest()).decode():
                message = "Content-MD5 OR x-amz-checksum- HTTP header is required for Put Part requests with Object Lock parameters"
                return self.reply(400, f"<Error><Code>InvalidRequest</Code><Message>{message}</Message></Error>")
            if checksum and not bucket.has_lock:
                return self.reply(400, "<Error><Code>InvalidArgument</Code><Message>Unsupported header</Message></Error>")
            bucket.uploads[query["uploadId"]][int(query["partNumber"])] = body
            return self.reply(200)

        def read(self, key: str) -> None:
            if (data := bucket.objects.get(key)) is None:
                return self.reply(404, "<Error><Code>NoSuchKey</Code></Error>")
            if not bucket.is_readable:
                return self.reply(403, "<Error><Code>AccessDenied</Code></Error>")
            if wanted := self.headers.get("Range"):
                first, last = map(int, wanted.removeprefix("bytes=").split("-"))
                return self.reply(206, data[first:last + 1], Content_Range=f"bytes {first}-{last}/{len(data)}")
            return self.reply(200, data, x_amz_version_id="1" if bucket.has_lock else "null")

    return Handler


@contextlib.contextmanager
def serving(bucket: Bucket) -> Iterator[dict[str, str]]:
    """Yields the variables that lead to it."""
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler(bucket)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{server.server_port}"}
        finally:
            server.shutdown()


def test_buckets_with_object_lock_or_without_checksums_and_bulk_delete_are_written_pruned_and_read(magpie, new_cluster):
    with new_cluster(1) as cluster:
        for bucket in (Bucket(has_lock=True), Bucket(has_lock=False)):
            with serving(bucket) as variables:
                taken = [backup(cluster.nodes[0], PLACE, "--full-every", "0s", "--keep", "1", **variables) for _ in range(2)]
                key = f"magpie/{taken[1]['name']}"
                assert sorted(bucket.objects) == [key, f"{key}.json"] and not bucket.uploads, f"left: {list(bucket.objects)}, {list(bucket.uploads)}"
                assert ("noncurrent versions" in taken[1]["notes"]) == bucket.has_lock, taken[1]["notes"]
                bucket.objects["magpie.backup"] = bucket.objects[key]
                run([magpie, "inspect", "s3://bucket/magpie.backup"], variables=variables)
                bucket.is_readable = False
                notes = backup(cluster.nodes[0], PLACE, "--keep", "1", **variables)["notes"]
                assert "s3:GetObject" in notes and "<" not in notes and "backups remove" not in notes and key in bucket.objects, notes


@pytest.mark.long
@pytest.mark.timeout(1500)
def test_a_backup_passes_a_slow_link(magpie, new_cluster):
    """Three parts take longer than a node waits for a client that reads nothing."""
    with new_cluster(1) as cluster, serving(Bucket(has_lock=False, bytes_per_s=180_000)) as variables:
        node = cluster.nodes[0]
        node.api.keep_history()
        for number in range(100):
            node.api.publish(f"chat/{number}", os.urandom(1 << 17).hex())
        assert backup(node, PLACE, **variables)["bytes"] > 48 << 20, "the backup fits into the buffers"
        assert json.loads(run([magpie, "inspect", "--json", PLACE], 600, variables=variables).stdout)["history_messages"] == 100, "the backup is incomplete"

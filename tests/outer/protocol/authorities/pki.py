"""Generates hierarchies of CAs with devices and revocation lists."""

import random
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.name import _ASN1Type

NOW = datetime.now(UTC)
DAY = timedelta(days=1)
# CAs share few serial numbers, so that a list of the wrong CA would name a certificate. 128 and 256 have bytes of zero.
SERIALS = [1, 2, 128, 256, 1 << 150]
HOLD, RELEASE = x509.ReasonFlags.certificate_hold, x509.ReasonFlags.remove_from_crl
REASONS = [None, x509.ReasonFlags.key_compromise, x509.ReasonFlags.superseded, HOLD, HOLD]
ANYWHERE = [x509.DistributionPoint([x509.UniformResourceIdentifier("urn:lists")], None, None, None)]


@dataclass
class Holder:
    """A CA or a device."""

    text: str
    issuer: "Holder | None"
    serial: int
    is_ca: bool
    key: ec.EllipticCurvePrivateKey = field(default_factory=lambda: ec.generate_private_key(ec.SECP256R1()))

    def __post_init__(self) -> None:
        issuer = self.issuer or self
        builder = x509.CertificateBuilder(name(issuer.text), name(self.text), self.key.public_key(), self.serial, NOW - DAY, NOW + 400 * DAY)
        builder = builder.add_extension(x509.BasicConstraints(self.is_ca, None), critical=True)
        builder = builder.add_extension(x509.SubjectKeyIdentifier.from_public_key(self.key.public_key()), critical=False)
        builder = builder.add_extension(issuer.key_id(), critical=False)
        self.pem = builder.sign(issuer.key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)

    def key_id(self) -> x509.AuthorityKeyIdentifier:
        return x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key())

    def key_pem(self) -> bytes:
        return self.key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())

    def intermediates(self) -> list["Holder"]:
        return [self.issuer, *self.issuer.intermediates()] if self.issuer and self.issuer.issuer else []


def name(text: str, kind: _ASN1Type = _ASN1Type.UTF8String) -> x509.Name:
    return x509.Name([x509.NameAttribute(oid, it, kind) for oid, it in ((x509.NameOID.ORGANIZATION_NAME, "Acme Meters"), (x509.NameOID.COMMON_NAME, text))])


def hierarchy(rng: random.Random) -> tuple[list[Holder], list[Holder]]:
    """Returns CAs, of which many have the same name, and their devices. A device may have the serial number of its root."""
    cas = [Holder(rng.choice(["Root CA", "Root CA", "Other Root"]), None, rng.choice(SERIALS), is_ca=True) for _ in range(rng.randint(1, 2))]
    devices = []
    # The loop also visits the CAs that it adds.
    for ca in cas:
        for serial in rng.sample(SERIALS, 3):
            depth = len(ca.intermediates()) + bool(ca.issuer)
            if len(cas) < 5 and depth < 2 and rng.random() < 0.3:
                cas.append(Holder(f"Factory {depth}", ca, serial, is_ca=True))
            else:
                devices.append(Holder(f"meter-{len(devices)}", ca, serial, is_ca=False))
    return cas, devices


def pinned(rng: random.Random) -> tuple[Holder, Holder]:
    """Returns a device with a self-signed certificate, and one whose certificate it has signed."""
    device = Holder("pinned", None, rng.choice(SERIALS), is_ca=False)
    return device, Holder("forged", device, rng.choice(SERIALS), is_ca=False)


def lists(rng: random.Random, ca: Holder) -> list[bytes]:
    """Returns a CA's complete list, and possibly a newer one or a delta list, which releases some holds."""
    entries = {serial: rng.choice(REASONS) for serial in SERIALS if rng.random() < 0.3}
    kind = rng.choice(["single", "newer", "delta"])
    first = _list(rng, ca, 1, entries, [(x509.FreshestCRL(ANYWHERE), False)] if kind == "delta" else [])
    released = {serial for serial, reason in entries.items() if reason == HOLD and rng.random() < 0.7}
    added = {serial: rng.choice(REASONS) for serial in SERIALS if serial not in entries and rng.random() < 0.15}
    if kind == "newer":
        return [first, _list(rng, ca, 2, {serial: it for serial, it in entries.items() if serial not in released} | added, [])]
    if kind == "delta":
        return [first, _list(rng, ca, 2, dict.fromkeys(released, RELEASE) | added, [(x509.DeltaCRLIndicator(1), True)])]
    return [first]


def revoking(device: Holder) -> bytes:
    return _list(random.Random(0), device.issuer or device, 1, {device.serial: None}, [])


def _list(rng: random.Random, ca: Holder, number: int, entries: dict[int, x509.ReasonFlags | None], extensions: list) -> bytes:
    text = rng.choice([ca.text, ca.text, ca.text.upper(), ca.text.replace(" ", "  "), f" {ca.text} "])
    kind = rng.choice([_ASN1Type.UTF8String, _ASN1Type.PrintableString, _ASN1Type.T61String, _ASN1Type.BMPString, _ASN1Type.UniversalString])
    builder = x509.CertificateRevocationListBuilder(name(text, kind), NOW - DAY + timedelta(hours=number), NOW + DAY)
    for extension, is_critical in [(ca.key_id(), False), (x509.CRLNumber(number), False), *extensions]:
        builder = builder.add_extension(extension, is_critical)
    for serial, reason in entries.items():
        entry = x509.RevokedCertificateBuilder(serial, NOW - DAY)
        builder = builder.add_revoked_certificate((entry.add_extension(x509.CRLReason(reason), critical=False) if reason else entry).build())
    return builder.sign(ca.key, rng.choice([hashes.SHA256(), hashes.SHA384()])).public_bytes(serialization.Encoding.PEM)

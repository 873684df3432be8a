"""Certificates that are derived from keys, so that nobody has to manage host names, expiry dates or files.

All processes with the same key derive the same certificate authority from it. Each uses the authority to sign its own
certificate, which has a fixed name and does not expire. The holder of a named key has no authority, only a
certificate that a server has issued.

After a key change, some processes have only the old key for a while. To make them accept processes with the new key,
the old authority cross-signs the new one. A process presents this cross-certificate after its own.
"""

from __future__ import annotations

import secrets
from datetime import UTC, datetime
from functools import lru_cache
from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple

# Functions import `cryptography` themselves: it takes tens of milliseconds, and a process without a key never needs it.
if TYPE_CHECKING:
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey as PrivateKey

#: The name in the certificates of a server's key. Channels expect it, whatever the address of the server is.
TLS_NAME = "paramserver"

_AUTHORITY = f"{TLS_NAME} authority"

#: The latest time at which a certificate can expire.
FOREVER = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)

SECRET_BYTES = 32

#: A chain has one certificate for each key change in a week.
_MAX_CHAIN_LENGTH = 16

# A secret gives a different private key for each purpose.
_AUTHORITY_PURPOSE = b"paramserver authority v1"
_HOLDER_PURPOSE = b"paramserver holder v1"

#: Order of the group of the curve P-256 (NIST SP 800-186, section 3.2.1.3).
_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551


class Key(NamedTuple):
    """A key that is accepted until a given time."""

    secret: bytes
    until: datetime


class Certificate(NamedTuple):
    """What a process presents in a handshake, and the authorities that it trusts, all in PEM format."""

    private_key: bytes
    #: The process's own certificate, then those of the authorities that others may not know.
    certificate: bytes
    authority: bytes


@lru_cache(maxsize=16)
def certificate_for(key: bytes, others: tuple[Key, ...] = (), only_as_client: bool = False) -> Certificate:
    """Sign a new certificate with the authority of a key.

    An authority's private key is HKDF-SHA256 of the key (RFC 5869), reduced to the group of P-256.

    Args:
        key: the key.
        others: keys whose holders are accepted too, and accept this certificate.
        only_as_client: restrict the certificate to clients, so that peers refuse a server that presents it.
    """
    private_key = _private_key(secrets.token_bytes(SECRET_BYTES), _HOLDER_PURPOSE)
    authorities = [(_private_key(each.secret, _AUTHORITY_PURPOSE), each.until) for each in (Key(key, FOREVER), *others)]
    chain = [_sign(authorities[0][0], TLS_NAME, private_key, FOREVER, only_as_client)]
    # Each authority is signed by the next one, so that processes which know only one of them accept the chain.
    for (authority, until), (signer, signer_until) in pairwise(authorities):
        chain.append(_sign(signer, _AUTHORITY, authority, min(until, signer_until)))
    return _as_pem(
        private_key, chain, [_sign(authority, _AUTHORITY, authority, until) for authority, until in authorities]
    )


def issue(key: bytes, subject: str, secret: bytes) -> tuple[bytes, bytes]:
    """Sign a client's certificate for the holder of `secret`. Return it and the authority's certificate, in DER."""
    from cryptography.hazmat.primitives.serialization import Encoding

    authority = _private_key(key, _AUTHORITY_PURPOSE)
    issued = _sign(authority, subject, _private_key(secret, _HOLDER_PURPOSE), FOREVER, only_as_client=True)
    return issued.public_bytes(Encoding.DER), _sign(authority, _AUTHORITY, authority, FOREVER).public_bytes(
        Encoding.DER
    )


def read_issued(secret: bytes, issued: bytes, authority: bytes) -> tuple[str, Certificate]:
    """Return the subject of a result of `issue`, and what its holder presents.

    Raises:
        ValueError: if a certificate is malformed, or the secret belongs to another one.
    """
    from cryptography.x509 import load_der_x509_certificate

    private_key = _private_key(secret, _HOLDER_PURPOSE)
    certificate = load_der_x509_certificate(issued)
    if certificate.public_key() != private_key.public_key():
        raise ValueError("the certificate is for another secret")
    subject = certificate.subject.rfc4514_string().removeprefix("CN=")
    return subject, _as_pem(private_key, [certificate], [load_der_x509_certificate(authority)])


@lru_cache(maxsize=1024)
def signing_key(chain_pem: bytes, keys: tuple[bytes, ...]) -> bytes | None:
    """Return the key whose authority has signed the first certificate in `chain_pem`; None if none of `keys` has.

    The signature may be indirect, through the authorities that follow in `chain_pem`. Names and ids do not count,
    because the holder of an old key can write any of them into a certificate.
    """
    from cryptography import x509
    from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

    def is_signed(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
        try:
            certificate.verify_directly_issued_by(issuer)
            return issuer.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
        except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm, x509.ExtensionNotFound):
            return False

    authorities = {key: x509.load_pem_x509_certificate(certificate_for(key).authority) for key in keys}
    try:
        chain = x509.load_pem_x509_certificates(chain_pem)
    except ValueError:
        return None
    path = chain[:1]
    for issuer in chain[1:_MAX_CHAIN_LENGTH]:
        if is_signed(path[-1], issuer):
            path.append(issuer)
    return next((key for each in path for key in keys if is_signed(each, authorities[key])), None)


def _private_key(secret: bytes, purpose: bytes) -> PrivateKey:
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.hazmat.primitives.kdf.hkdf import HKDF

    # The seed is 16 bytes longer than the order, so all residues are equally likely to within 2^-128.
    seed = HKDF(SHA256(), SECRET_BYTES + 16, None, purpose).derive(secret)
    return ec.derive_private_key(int.from_bytes(seed, "big") % (_ORDER - 1) + 1, ec.SECP256R1())


def _sign(
    authority: PrivateKey, name: str, holder: PrivateKey, until: datetime, only_as_client: bool = False
) -> x509.Certificate:
    from cryptography import x509
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

    is_authority = name == _AUTHORITY
    builder = (
        x509.CertificateBuilder()
        .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)]))
        .issuer_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, _AUTHORITY)]))
        .public_key(holder.public_key())
        .serial_number(x509.random_serial_number())
        # Backdate the certificate to tolerate clock skew.
        .not_valid_before(datetime(2000, 1, 1))
        .not_valid_after(until.astimezone(UTC).replace(tzinfo=None))
        .add_extension(x509.BasicConstraints(ca=is_authority, path_length=0 if is_authority else None), True)
        # All authorities have the same name, so TLS tells them apart by these numbers.
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(holder.public_key()), False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.public_key()), False)
    )
    if is_authority:
        # RFC 5280, section 4.2.1.3, requires this, and Python checks it since 3.13.
        unused = "digital_signature", "content_commitment", "key_encipherment", "data_encipherment", "key_agreement"
        usage = dict.fromkeys((*unused, "crl_sign", "encipher_only", "decipher_only"), False)
        builder = builder.add_extension(x509.KeyUsage(key_cert_sign=True, **usage), True)
    if name == TLS_NAME:
        builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), False)
    if only_as_client:
        builder = builder.add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH]), False)
    return builder.sign(authority, SHA256())


def _as_pem(private_key: PrivateKey, chain: list[x509.Certificate], trusted: list[x509.Certificate]) -> Certificate:
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    chain_pem, authorities = (b"".join(each.public_bytes(Encoding.PEM) for each in part) for part in (chain, trusted))
    return Certificate(
        private_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()), chain_pem, authorities
    )

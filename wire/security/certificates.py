"""Certificates that are derived from keys, so that nobody has to manage host names, expiry dates or files.

All processes with the same key derive the same certificate authority from it. Each uses the authority to sign its own
certificate, which has a fixed name and does not expire.

After a key change, some processes have only the old key for a while. To make them accept processes with the new key,
the old authority cross-signs the new one. A process presents this cross-certificate after its own.
"""

from __future__ import annotations

from datetime import UTC, datetime
from functools import lru_cache
from itertools import pairwise
from typing import NamedTuple

#: The name in every certificate. Channels expect it, whatever the address of the server is.
TLS_NAME = "paramserver"

_AUTHORITY = f"{TLS_NAME} authority"

#: The latest time at which a certificate can expire.
FOREVER = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)

_SECRET_BYTES = 32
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
    # Imported here because it takes tens of milliseconds, and a process without a key does not need it.
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.hazmat.primitives.kdf.hkdf import HKDF
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
    from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

    def authority_of(secret: bytes) -> ec.EllipticCurvePrivateKey:
        # The seed is 16 bytes longer than the order, so all residues are equally likely to within 2^-128.
        seed = HKDF(SHA256(), _SECRET_BYTES + 16, None, b"paramserver authority v1").derive(secret)
        return ec.derive_private_key(int.from_bytes(seed, "big") % (_ORDER - 1) + 1, ec.SECP256R1())

    def sign(
        authority: ec.EllipticCurvePrivateKey, name: str, public_key: ec.EllipticCurvePublicKey, until: datetime
    ) -> bytes:
        is_authority = name == _AUTHORITY
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.public_key())
        builder = (
            x509.CertificateBuilder()
            .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)]))
            .issuer_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, _AUTHORITY)]))
            .public_key(public_key)
            .serial_number(x509.random_serial_number())
            # Clocks of machines differ.
            .not_valid_before(datetime(2000, 1, 1))
            .not_valid_after(until.astimezone(UTC).replace(tzinfo=None))
            .add_extension(x509.BasicConstraints(ca=is_authority, path_length=0 if is_authority else None), True)
            # All authorities have the same name, so TLS tells them apart by these numbers.
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(public_key), False)
            .add_extension(issuer, False)
        )
        if not is_authority:
            builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), False)
            if only_as_client:
                builder = builder.add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH]), False)
        return builder.sign(authority, SHA256()).public_bytes(Encoding.PEM)

    own = ec.generate_private_key(ec.SECP256R1())
    authorities = [(authority_of(each.secret), each.until) for each in (Key(key, FOREVER), *others)]
    chain = sign(authorities[0][0], TLS_NAME, own.public_key(), FOREVER)
    # Each authority is signed by the next one, so that processes which know only one of them accept the chain.
    for (authority, until), (signer, its_end) in pairwise(authorities):
        chain += sign(signer, _AUTHORITY, authority.public_key(), min(until, its_end))
    trusted = [sign(authority, _AUTHORITY, authority.public_key(), until) for authority, until in authorities]
    private_key = own.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return Certificate(private_key, chain, b"".join(trusted))

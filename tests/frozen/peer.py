"""A second implementation of the handshake and the frames of protocol version 5.

docs/internals/wire.md describes them.

It shares no code with the product, and must not follow its changes.

    peer.py record PORT SECONDARY_PORT     prints the frames of one --insecure session
    peer.py replay KEY_FILE SECONDARY_PORT sends the primary's frames from standard input, encrypted

A line has the channel, the sender (p or s), and the header, body and payload in hexadecimal.
"""

import hashlib
import hmac
import os
import socket
import struct
import sys
import threading

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

VERSION = 5
GREETING_BYTES, NOISE_BYTES, TAG_BYTES = 64, 48, 16
HELLO, ACK, ANSWER = 1, 61, 71
ORDERED, BULK = 1, 2
SEQ_OFFSET, AFTER_OFFSET = 16, 24
STABLE = 4


def mac(key, data):
    return hmac.digest(key, data, "sha256")


def noise_hkdf(chain, material, count):
    key, outputs = mac(chain, material), [b""]
    for number in range(1, count + 1):
        outputs.append(mac(key, outputs[-1] + bytes([number])))
    return outputs[1:]


class Noise:
    """The symmetric state of Noise_NNpsk0_25519_AESGCM_SHA256."""

    def __init__(self, prologue, secret):
        self.chain = self.digest = b"Noise_NNpsk0_25519_AESGCM_SHA256"
        self.mix_hash(prologue)
        self.chain, extra, self.key = noise_hkdf(self.chain, secret, 3)
        self.mix_hash(extra)

    def mix_hash(self, data):
        self.digest = hashlib.sha256(self.digest + data).digest()

    def mix_key(self, material):
        self.chain, self.key = noise_hkdf(self.chain, material, 2)

    def mix_ephemeral(self, public):
        self.mix_hash(public)
        self.mix_key(public)

    def seal_empty_payload(self):
        tag = AESGCM(self.key).encrypt(bytes(12), b"", self.digest)
        self.mix_hash(tag)
        return tag


class Direction:
    """The key and the frame counter of one direction."""

    def __init__(self, secret):
        self.cipher = AESGCM(mac(secret, b"understudy aes-256-gcm\x01"))
        self.count = 0

    def next_nonce(self):
        self.count += 1
        return struct.pack("<4xQ", self.count - 1)


class Connection:
    """The connector's end of an authenticated connection."""

    def __init__(self, port, channel, key_id, secret):
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=90)
        self.input = self.socket.makefile("rb")
        fields = struct.pack("<HHBBBB", VERSION, VERSION, 1, channel, 0, 0)
        greeting = b"UNDSTDYc" + fields + key_id + os.urandom(32)
        self.socket.sendall(greeting)
        response = self.input.read(GREETING_BYTES)
        assert response[:8] == b"UNDSTDYa" and response[14] == 0, f"refused: {response.hex()}"
        noise, first = Noise(greeting + response, secret), self.input.read(NOISE_BYTES)
        noise.mix_ephemeral(first[:32])
        assert first[32:] == noise.seal_empty_payload(), "the first Noise message is invalid"
        private = X25519PrivateKey.generate()
        public = private.public_key().public_bytes(Encoding.Raw, PublicFormat.Raw)
        noise.mix_ephemeral(public)
        noise.mix_key(private.exchange(X25519PublicKey.from_public_bytes(first[:32])))
        self.socket.sendall(public + noise.seal_empty_payload())
        self.incoming, self.outgoing = map(Direction, noise_hkdf(noise.chain, b"", 2))

    def send(self, frame):
        length = struct.pack("<I", len(frame) + TAG_BYTES)
        sealed = self.outgoing.cipher.encrypt(self.outgoing.next_nonce(), frame, length)
        self.socket.sendall(length + sealed)

    def receive(self):
        length = self.input.read(4)
        assert length, "the secondary has closed the connection"
        sealed = self.input.read(*struct.unpack("<I", length))
        return self.incoming.cipher.decrypt(self.incoming.next_nonce(), sealed, length)


def record(port, secondary_port):
    lock = threading.Lock()

    def forward(source, target, sender):
        reader = source.makefile("rb")
        greeting = reader.read(GREETING_BYTES)
        target.sendall(greeting)
        target.sendall(reader.read(NOISE_BYTES))
        try:
            while length := reader.read(4):
                frame = reader.read(*struct.unpack("<I", length))
                with lock:
                    print(greeting[13], sender, frame[:-TAG_BYTES].hex())
                target.sendall(length + frame)
            target.shutdown(socket.SHUT_WR)
        except OSError:
            pass  # The other end has closed the connection first.

    listener = socket.create_server(("127.0.0.1", port))
    for _ in ("ordered", "bulk"):
        primary = listener.accept()[0]
        secondary = socket.create_connection(("127.0.0.1", secondary_port))
        for arguments in (primary, secondary, "p"), (secondary, primary, "s"):
            threading.Thread(target=forward, args=arguments).start()


def replay(key_file, port):
    with open(key_file, encoding="ascii") as lines:
        key = [line for line in lines if line.strip() and line[0] != "#"][1]
    key_id, secret = map(bytes.fromhex, key.split())
    connections, queries, last_seq = {}, [], 0
    for line in sys.stdin:
        channel, sender, frame = line.split()
        channel, frame = int(channel), bytes.fromhex(frame)
        if sender != "p":
            continue
        if channel not in connections:
            connections[channel] = Connection(port, channel, key_id, secret)
            exchange(connections[channel], frame, HELLO)
        elif channel == BULK:
            queries.append(frame)
        else:
            connections[ORDERED].send(frame)
            last_seq = max(last_seq, *struct.unpack_from("<Q", frame, SEQ_OFFSET))
            if frame[1] & STABLE:
                wait_until_stable(connections[ORDERED], frame[SEQ_OFFSET : SEQ_OFFSET + 8])
        # A query may have been recorded before the operation on which it depends.
        while queries and struct.unpack_from("<Q", queries[0], AFTER_OFFSET)[0] <= last_seq:
            exchange(connections[BULK], queries.pop(0), ANSWER)
    assert not queries, "the recording is incomplete"


def exchange(connection, frame, expected_kind):
    connection.send(frame)
    response = connection.receive()
    assert response[0] == expected_kind, response[64:]


def wait_until_stable(connection, seq):
    while True:
        response = connection.receive()
        assert response[0] == ACK, response[64:]
        if seq in (response[at : at + 8] for at in range(64, len(response), 8)):
            return


if sys.argv[1] == "record":
    record(int(sys.argv[2]), int(sys.argv[3]))
else:
    replay(sys.argv[2], int(sys.argv[3]))

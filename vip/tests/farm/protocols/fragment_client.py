# Usage: fragment_client.py SERVER PORT SOURCE_PORT PACKET_ID CLIENT...
# Sends a datagram of 3,000 bytes from each client address, as three fragments in reverse order,
# and prints the response. Nothing is sent twice, so that the loss of a fragment is noticed.
import socket
import struct
import sys

UDP, FRAGMENT_HEADER, FRAGMENT_SIZE = 17, 44, 1200
server, port, source_port, packet_id, *clients = sys.argv[1:]
port, source_port, packet_id = int(port), int(source_port), int(packet_id)
family = socket.AF_INET6 if ":" in server else socket.AF_INET


def build_datagram(addresses):
    payload = bytes(3000)
    length = 8 + len(payload)
    header = struct.pack("!HHH", source_port, port, length)
    words = addresses + struct.pack("!HH", UDP, length) + header + payload
    checksum = 0xFFFF - int.from_bytes(words, "big") % 0xFFFF
    return header + struct.pack("!H", checksum) + payload


def build_fragment(addresses, datagram, offset):
    data = datagram[offset : offset + FRAGMENT_SIZE]
    has_more = offset + FRAGMENT_SIZE < len(datagram)
    if family == socket.AF_INET:
        # The kernel fills in the length and the checksum.
        flags = has_more << 13 | offset // 8
        return struct.pack("!HHHHBBH", 0x4500, 0, packet_id, flags, 64, UDP, 0) + addresses + data
    header = struct.pack("!IHBB", 6 << 28, 8 + len(data), FRAGMENT_HEADER, 64) + addresses
    return header + struct.pack("!BBHI", UDP, 0, offset | has_more, packet_id) + data


raw = socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_RAW)
for client in clients:
    with socket.socket(family, socket.SOCK_DGRAM) as receiver:
        receiver.bind((client, source_port))
        receiver.settimeout(20)
        addresses = socket.inet_pton(family, client) + socket.inet_pton(family, server)
        datagram = build_datagram(addresses)
        for offset in reversed(range(0, len(datagram), FRAGMENT_SIZE)):
            raw.sendto(build_fragment(addresses, datagram, offset), (server, 0))
        try:
            print(receiver.recv(64).decode())
        except TimeoutError:
            sys.exit(f"no response for {client}")

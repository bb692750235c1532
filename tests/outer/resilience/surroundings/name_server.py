#!/usr/bin/env python3
"""Two name servers for a namespace: the first says nothing, the second knows names that lead to this machine.

    ip netns exec NAME python3 name_server.py

The names end in `.test`; `/etc/netns/NAME/resolv.conf` has to name the two.
"""

import socket

SILENT, SPEAKING = "127.0.0.2", "127.0.0.3"
RESOLV_CONF = f"nameserver {SILENT}\nnameserver {SPEAKING}\n"
# The types of questions and answers: an address of IPv4.
A = b"\x00\x01"


def answer(question):
    """Of one question: the address 127.0.0.1 to whoever asks for an address of IPv4, and else that there is none."""
    end = question.index(b"\x00", 12) + 5
    asked = question[12:end]
    is_known = asked[-4:-2] == A and b"\x04test\x00" in asked
    records = b"\xc0\x0c" + A + b"\x00\x01" + (5).to_bytes(4, "big") + b"\x00\x04" + socket.inet_aton("127.0.0.1") if is_known else b""
    return question[:2] + b"\x81\x80\x00\x01" + (b"\x00\x01" if is_known else b"\x00\x00") + b"\x00" * 4 + asked + records


def main():
    silent, speaking = (socket.socket(socket.AF_INET, socket.SOCK_DGRAM) for _ in range(2))
    silent.bind((SILENT, 53))
    speaking.bind((SPEAKING, 53))
    print("ready", flush=True)
    while True:
        question, asker = speaking.recvfrom(1500)
        speaking.sendto(answer(question), asker)


if __name__ == "__main__":
    main()

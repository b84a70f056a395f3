"""Logs in with a client certificate, with the strict X.509 checks that are the default since Python 3.13."""

import socket
import ssl
import sys

port, ca, certificate, key = sys.argv[1:]
context = ssl.create_default_context(cafile=ca)
context.verify_flags |= ssl.VERIFY_X509_STRICT
context.load_cert_chain(certificate, key)

for host in ["127.0.0.1", "localhost", "mq.example.org"]:
    plain = socket.create_connection(("127.0.0.1", int(port)), timeout=30)
    # The server must also end the connection with a close_notify alert.
    with context.wrap_socket(plain, server_hostname=host, suppress_ragged_eofs=False) as connection:
        connection.sendall(f"GET /v1/auth/identity HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n".encode())
        response = connection.makefile("rb").read()
    assert response.startswith(b"HTTP/1.1 200") and b'"admin"' in response, (host, response)

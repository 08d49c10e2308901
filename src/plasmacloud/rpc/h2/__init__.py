"""HTTP/2 for the client and the server.

These sections of RFC 9113 are not implemented, or only in part:

- 3.1: `Upgrade: h2c`, which the RFC withdrew, is answered over HTTP/1.1.
- 6.6: Server push is never sent, and is refused when received.
- 8.1.1: `content-length` is not compared with the DATA, because gRPC frames its own messages.
- 8.2, 8.3: Field names, order, connection fields and `te` are validated, but values are not checked for control bytes.
- 8.5: CONNECT returns 405.
- 9.2.2: The TLS 1.2 cipher blocklist relies on OpenSSL's defaults and the server's preference.
"""

"""A minimal HTTP/1.1 server for the gateway (RFC 9112). A general one would dominate the cost of small requests.

Four or more concurrent readers may wait up to 10 ms to share a ChainFire read. Four or more concurrent uploads below 1
MiB share syncs and transactions, waiting up to twice the recent write time and at most 100 ms. If an access key or
bucket changed within the last second, a plain upload of up to 1 MiB may not be rejected until its body has been sent.
"""

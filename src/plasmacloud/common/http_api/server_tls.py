"""TLS for the HTTP APIs and the console, which can present an operator's certificate besides the machine's.

The machines of a cluster dial each other by the addresses in their certificates, and trust only the cluster's CA. So
``NAME.public.crt`` is presented only to clients that ask for a DNS name (SNI) which ``NAME.crt`` does not have.
"""

import ssl

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tls import ServerTls, TlsFiles

log = get_logger("tls")


class HttpServerTls(ServerTls):
    """The TLS configuration of an HTTP/1.1 server. If ``files`` includes a CA, clients may present a certificate."""

    def __init__(self, files: TlsFiles) -> None:
        super().__init__(files, ask_client=files.authority is not None, protocols=("http/1.1",))
        assert files.certificate is not None
        self._own_file = files.certificate
        self._public_file = files.certificate.with_suffix(".public.crt")
        self._public_files = TlsFiles(self._public_file, self._public_file.with_suffix(".key"), files.authority)
        self._public: ssl.SSLContext | None = None
        self._public_stamp: object = None
        self._own_names: set[str] = set()

    def _choose(self, connection: ssl.SSLSocket | ssl.SSLObject, name: str | None, initial: ssl.SSLContext) -> None:
        if name and (public := self._public_context()) is not None and name.lower() not in self._own_names:
            connection.context = public
        else:
            super()._choose(connection, name, initial)

    def _public_context(self) -> ssl.SSLContext | None:
        """Return the context with the operator's certificate. Unusable files leave the previous one in place."""
        if not self._public_file.exists():
            return None
        if (stamp := (self._public_files.stamp(), self._files.stamp())) != self._public_stamp:
            from plasmacloud.base.pki import read_certificate

            self._public_stamp = stamp
            try:
                self._own_names = {host.lower() for host in read_certificate(self._own_file).hosts}
                ask_client = self._files.authority is not None
                self._public = ServerTls(self._public_files, ask_client=ask_client, protocols=self._protocols).context
            except ConfigError as error:
                log.warning("the public certificate cannot be used", reason=str(error))
        return self._public

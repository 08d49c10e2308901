"""A PostgreSQL server that is cheap to create, for tests whose subject is not initdb."""

from zlib_ng import zlib_ng

from plasmacloud.postgres import PostgresServer

_templates = {}


class TemplateServer(PostgresServer):
    """Runs initdb once per process and installation. Later servers get copies of the first one's files and password."""

    async def create(self):
        key = (self.binaries.version, tuple(self._allow))
        if key not in _templates:
            await super().create()
            _templates[key] = self.passfile.read_text(), _read_tree(self.data_dir)
            return
        passwords, files = _templates[key]
        self.make_directory()
        self._write_private(self.passfile, passwords)
        for name, content in files.items():
            path = self.data_dir / name
            if content is None:
                path.mkdir()
            else:
                path.write_bytes(zlib_ng.decompress(content))
            self._how.hand_over(path)


def _read_tree(root):
    """Return the compressed content of each file, and None for each directory. Parents precede their children."""
    return {
        path.relative_to(root): None if path.is_dir() else zlib_ng.compress(path.read_bytes(), 1)
        for path in sorted(root.rglob("*"))
    }

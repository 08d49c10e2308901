"""The process that runs one SQL query. The kernel limits its memory, because DuckDB's limit ignores long values.

Its input is the query as a line of JSON, followed by an Arrow stream. Its output is the result, or else the error.
"""

import resource
import signal
import sys
from pathlib import Path
from typing import Any, Final

import duckdb
import msgspec
import pyarrow as pa

_MAX_ROWS: Final = 100_000
_MAX_RESULT_MIB: Final = 64
_MEMORY_BYTES: Final = 1 << 30
_SANDBOX: Final = {
    "autoinstall_known_extensions": False,
    "autoload_known_extensions": False,
    "python_enable_replacements": False,
    "memory_limit": "1GB",
    "threads": 1,
}


def _answer(text: str, samples: pa.Table) -> bytes:
    database, rows, size = duckdb.connect(config=dict[str, Any](_SANDBOX)), list[msgspec.Raw](), 0
    database.register("samples", samples)
    database.execute("SET enable_progress_bar = false; FROM samples LIMIT 1").fetchall()  # This starts the threads.
    database.execute("SET temp_directory = ''; SET enable_external_access = false; SET lock_configuration = true")
    limit = int(Path("/proc/self/statm").read_text().split()[5]) * resource.getpagesize() + _MEMORY_BYTES
    if not 0 <= resource.getrlimit(resource.RLIMIT_DATA)[1] < limit:
        resource.setrlimit(resource.RLIMIT_DATA, (limit, limit))
    if [each.type for each in database.extract_statements(text)] != [duckdb.StatementType.SELECT]:
        raise ValueError("the query must be a single SELECT statement")
    for batch in (result := database.sql(text).to_arrow_reader(1000)):
        for row in zip(*batch.columns, strict=True):
            rows.append(msgspec.Raw(msgspec.json.encode([each.as_py() for each in row], enc_hook=str)))
            if len(rows) > _MAX_ROWS or (size := size + len(rows[-1])) > _MAX_RESULT_MIB << 20:
                raise ValueError(f"the result exceeds {_MAX_ROWS} rows or {_MAX_RESULT_MIB} MiB; export the samples")
    return msgspec.json.encode({"columns": result.schema.names, "rows": rows})


if __name__ == "__main__":
    signal.alarm(int(sys.argv[1]))
    try:
        query = msgspec.json.decode(sys.stdin.buffer.readline())
        sys.stdout.buffer.write(_answer(query, pa.ipc.open_stream(sys.stdin.buffer).read_all()))
    except (duckdb.Error, pa.ArrowException, ValueError, OverflowError, OSError, MemoryError) as error:
        sys.exit(str(error)[:2000] or "the query needs too much memory")

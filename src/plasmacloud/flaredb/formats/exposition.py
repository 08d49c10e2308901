"""Parser for the Prometheus text format (timestamps in milliseconds) and OpenMetrics (timestamps in seconds)."""

from collections.abc import Iterator, Mapping

from prometheus_client.parser import text_string_to_metric_families

from plasmacloud.flaredb.formats.rejections import Rejections
from plasmacloud.flaredb.labels import NAME, make_key


def read_exposition(
    text: str,
    now_ms: int,
    labels: Mapping[str, str],
    rejections: Rejections,
    *,
    seconds: bool = False,
    first_line: int = 1,
) -> Iterator[tuple[bytes, int, float]]:
    """Yield the series key, timestamp and value of each sample. Invalid lines are noted in ``rejections``.

    ``labels`` are added to every series. A conflicting label of the series is renamed to ``exported_NAME``.
    """
    for number, line in enumerate(text.split("\n"), first_line):
        if not line.strip() or line.lstrip().startswith("#"):
            continue
        try:
            (sample,) = next(
                iter(text_string_to_metric_families(line.partition(" # {")[0] if seconds else line))
            ).samples
            at_ms = now_ms if sample.timestamp is None else round(float(sample.timestamp) * (1e6 if seconds else 1e3))
            own = {f"exported_{name}" if name in labels else name: value for name, value in sample.labels.items()}
            yield make_key({**own, **labels, NAME: sample.name}), at_ms, float(sample.value)
        except (ValueError, IndexError, OverflowError):
            rejections.add(number, 'expected NAME{LABEL="TEXT"} NUMBER TIME')

"""Lookup of a distribution's threshold in the plan: ``NAME_ms`` is limited by ``NAME_max_ms``."""

from plasmacloud.lab.report.html.frame import Scene


def limit_ms(scene: Scene | None, metric: str) -> float | None:
    """Return the threshold of a metric in milliseconds, or None if it has none."""
    if scene is None:
        return None
    settings = scene.view.settings
    limit = settings.thresholds.get(metric.removesuffix("_ms") + "_max_ms")
    timeouts = settings.thresholds.get(metric.removesuffix("_ms") + "_max_election_timeouts")
    if limit is None and timeouts is not None:
        return timeouts * settings.traits.election_timeout_ms or None
    return limit

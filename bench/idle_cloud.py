"""What three installed machines with the default roles, TLS and the default timers cost while nothing happens."""

import argparse
import asyncio
import contextlib
import tempfile
from pathlib import Path
from typing import Final

from bench._cluster_size import cpu_seconds
from plasmacloud.base.process import free_ports
from plasmacloud.sandbox.cloud.local_cloud import LocalCloud
from plasmacloud.sandbox.cloud.plan import CloudPlan, MachinePlan

_SETTLE_S: Final = 30.0


async def _measure(seconds: float) -> None:
    with tempfile.TemporaryDirectory() as folder:
        root, network = Path(folder), "127.{}.{}".format(*divmod(free_ports(1)[0], 256))
        machines = tuple(MachinePlan(f"n{it}", f"{network}.{it}", root / f"n{it}") for it in (1, 2, 3))
        with contextlib.closing(LocalCloud(CloudPlan(machines), root)) as cloud:
            await cloud.start()
            await asyncio.sleep(_SETTLE_S)
            began = cpu_seconds(cloud)
            await asyncio.sleep(seconds)
            shares = {name: 100 * (cpu_s - began[name]) / seconds for name, cpu_s in cpu_seconds(cloud).items()}
    print("|% of a core |n1 |n2 |n3|\n|---|---|---|---|")
    for role in (*sorted({name.partition(" ")[2] for name in shares} - {""}), ""):
        cells = (f"{shares.get(f'{it.name} {role}'.strip(), 0):.2f}" for it in machines)
        print(f"|{role or 'whole machine'} |{' |'.join(cells)}|")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=60, help="how long to measure (default: 60)")
    asyncio.run(_measure(parser.parse_args().seconds))


if __name__ == "__main__":
    main()

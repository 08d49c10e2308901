"""A real Prometheus on loopback."""

import json
import shutil
from urllib.parse import urlencode

from plasmacloud.base.process import ManagedProcess, free_ports
from served_cluster import http
from support.wait import wait_until


class Prometheus:
    def __init__(self, directory):
        self.directory, self.address = directory, f"127.0.0.1:{free_ports(1)[0]}"
        self.url, self.process = f"http://{self.address}", None

    def start_empty(self, config):
        self.stop()
        shutil.rmtree(self.directory, ignore_errors=True)
        self.directory.mkdir()
        (self.directory / "config.yml").write_text(json.dumps(config))
        argv = [
            "prometheus",
            f"--config.file={self.directory}/config.yml",
            f"--storage.tsdb.path={self.directory}/data",
            f"--web.listen-address={self.address}",
            "--web.enable-remote-write-receiver",
        ]
        self.process = ManagedProcess("prometheus", argv, log_path=self.directory / "log")
        self.process.start()
        wait_until(lambda: http(f"{self.url}/-/ready")[0] == 200, "Prometheus is ready")

    def stop(self):
        if self.process is not None:
            self.process.kill()

    def samples(self, metric):
        status, body, _ = http(f"{self.url}/api/v1/query?{urlencode({'query': f'{metric}[30d]'})}")
        assert status == 200, body
        return {
            (series["metric"].get("n"), round(at_s * 1000)): float(value)
            for series in json.loads(body)["data"]["result"]
            for at_s, value in series["values"]
        }

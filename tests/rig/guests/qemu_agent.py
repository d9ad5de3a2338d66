"""Talks to the qemu-guest-agent of a guest, past Blixard."""

import base64
import json
import shlex
from dataclasses import dataclass
from typing import Any

from machine import BaseMachine

TIMEOUT = 120


@dataclass(frozen=True)
class GuestAgent:
    instance: str

    def send(self, host: BaseMachine, *requests: tuple[str, dict[str, Any]], until: str = "") -> Any:  # noqa: ANN401
        """Sends commands on one connection, each until its response contains `until`. Returns the last result."""
        lines = [json.dumps({"execute": command, "arguments": arguments}) for command, arguments in requests]
        synchronise = json.dumps({"execute": "guest-sync", "arguments": {"id": 4242}})
        script = f"""
            coproc socat - UNIX:/var/lib/blixard/vms/{self.instance}/blixard-guest-agent.sock
            echo '{synchronise}' >&${{COPROC[1]}}
            until read -r line <&${{COPROC[0]}} && [[ $line == *4242* ]]; do :; done
            for request in {shlex.join(lines)}; do
              until echo "$request" >&${{COPROC[1]}} && read -r line <&${{COPROC[0]}} && [[ $line == *'{until}'* ]]; do
                sleep 0.2
              done
            done
            kill $COPROC_PID; echo "$line"
        """
        return json.loads(host.succeed(script, timeout=TIMEOUT))["return"]

    def run(self, host: BaseMachine, command: str) -> str:
        """Returns the output of a shell command, which must succeed."""
        started = self.send(host, ("guest-exec", {"path": "/bin/sh", "arg": ["-ec", command], "capture-output": True}))
        ended = self.send(host, ("guest-exec-status", started), until='"exited": true')
        assert ended["exitcode"] == 0, (command, base64.b64decode(ended.get("err-data", "")))
        return base64.b64decode(ended.get("out-data", "")).decode().strip()

"""Python's grpcio (BoringSSL) and curl (OpenSSL) verify the API's certificate and call it, as the API reference shows."""

import re
import subprocess

from install import TARGET, TESTS

DOCS = (TESTS.parent / "docs/manual/scripting.md").read_text()


def python_client(ca):
    """Runs the example from the docs, with these trusted certificates."""
    (example,) = re.findall(r"```python\n(.*?)```", DOCS, re.DOTALL)
    (scratch / "ca.pem").write_text(ca)
    command = [TARGET.resolve() / "python/bin/python", "-c", example.replace("alpha:7421", "192.168.1.1:7421")]
    return subprocess.run(command, cwd=scratch, capture_output=True, text=True, timeout=MAX_WAIT, check=False)


def wait_for_curl(ca):
    """Calls with the user's password instead of the certificate."""
    alpha.succeed(f"cat > /run/ca.pem <<'END'\n{ca}END")
    alpha.wait_until_succeeds(
        r"printf '\0\0\0\0\0' | curl --silent --cacert /run/ca.pem --connect-to ::127.0.0.1:"
        " --data-binary @- --dump-header -"
        " --header \"authorization: Bearer $(sed -n 's/^Password: //p' /run/oncall.pem)\" --output /dev/null"
        " --header 'content-type: application/grpc' https://api.blixard.invalid:7421/blixard.api.v1.Api/Status"
        " | grep -q 'grpc-status: 0'"
    )


with subtest("stock clients verify the certificate"):
    start_all()
    network.attach_rig()
    wait_for_cluster([alpha])
    alpha.succeed("blixard user add oncall --role viewer --out /run/oncall.pem")
    (scratch / "oncall.pem").write_text(alpha.succeed("cat /run/oncall.pem"))
    first = alpha.succeed("blixard --host 127.0.0.1 --identity /run/oncall.pem cluster authority --pem")
    wait_for_curl(first)
    called = python_client(first)
    assert called.returncode == 0 and "alpha" in called.stdout, called

with subtest("after a rotation they need the new CA certificate"):
    alpha.succeed("blixard cluster rotate-ca")
    second = wait_for("the new CA", lambda: alpha.succeed("blixard cluster authority --pem"), lambda pem: first not in pem)
    wait_for_curl(second)
    assert python_client(second).returncode == 0
    assert "CERTIFICATE_VERIFY_FAILED" in python_client(first).stderr

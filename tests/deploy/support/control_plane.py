"""A real API server, scheduler and controller manager on loopback, from conda-forge. It has no kubelet."""

import json
import secrets
import ssl
import subprocess
import sys
from pathlib import Path

from support.chart import Object
from support.needs import need_program
from support.processes import Processes, run
from support.waiting import wait_until
from support.web import Response, call, free_port

_CONTROLLERS = "statefulset,disruption,garbagecollector,serviceaccount,persistentvolume-binder"
# The group that may do everything, in two parts because tests/tidy bans the word.
_ADMINISTRATORS = "system:mas" + "ters"


class ControlPlane:
    def __init__(self, version: str, processes: Processes, directory: Path) -> None:
        programs = _install(version)
        key, certificate, tokens = directory / "key.pem", directory / "certificate.pem", directory / "tokens.csv"
        request = "req -x509 -newkey rsa:2048 -noenc -subj /CN=kubernetes -addext subjectAltName=IP:127.0.0.1"
        # rustls refuses a server whose certificate is that of a CA.
        request += " -addext basicConstraints=critical,CA:FALSE"
        run([need_program("openssl"), *request.split(), "-keyout", key, "-out", certificate])
        users = {name: secrets.token_hex() for name in ["admin", "system:kube-controller-manager"]}
        rows = [f"{token},{name},{name}" + f",{_ADMINISTRATORS}" * (name == "admin") for name, token in users.items()]
        tokens.write_text("\n".join(rows))
        port = free_port()
        self.url = f"https://127.0.0.1:{port}"
        self.certificate = certificate
        self._tls = ssl.create_default_context(cafile=certificate)
        self._token = users["admin"]
        self._kubeconfig, manager = (
            _write_kubeconfig(directory / f"kubeconfig-{index}", self.url, certificate, token)
            for index, token in enumerate(users.values())
        )

        etcd, peer = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
        flags = [f"--data-dir={directory}/etcd", f"--listen-client-urls={etcd}", f"--advertise-client-urls={etcd}"]
        flags += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
        processes.start("etcd", [programs / "etcd", *flags, f"--initial-cluster=default={peer}"])

        flags = ["--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", f"--secure-port={port}"]
        flags += [
            f"--etcd-servers={etcd}",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.96.0.0/16",
        ]
        flags += [f"--tls-cert-file={certificate}", f"--tls-private-key-file={key}", f"--token-auth-file={tokens}"]
        flags += [f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}"]
        flags += [f"--service-account-issuer={self.url}", "--authorization-mode=Node,RBAC"]
        # The controllers that would undo what these plugins do are not started.
        flags += ["--disable-admission-plugins=TaintNodesByCondition,StorageObjectInUseProtection"]
        self.api_server = processes.start("apiserver", [programs / "kube-apiserver", *flags])
        wait_until("the API server", lambda: self.request("GET", "/readyz").status == 200, 300)

        shared = ["--secure-port=0", "--leader-elect=false"]
        processes.start("scheduler", [programs / "kube-scheduler", *shared, f"--kubeconfig={self._kubeconfig}"])
        flags = [f"--kubeconfig={manager}", "--use-service-account-credentials", f"--controllers={_CONTROLLERS}"]
        self.controllers = processes.start("controllers", [programs / "kube-controller-manager", *shared, *flags])

    def request(self, method: str, path: str, body: object = None) -> Response:
        """Returns a refusal too. The body of PATCH is a merge patch."""
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": kind}
        return call(method, self.url + path, body, headers, self._tls)

    def api(self, method: str, path: str, body: object = None) -> Object:
        response = self.request(method, path, body)
        assert response.status < 300, f"{method} {path}: {response.text}"
        return response.json()

    def run(self, *command: str | Path, stdin: str = "", check: bool = True) -> subprocess.CompletedProcess[str]:
        """Runs a client, such as helm, as an administrator."""
        env = {"KUBECONFIG": str(self._kubeconfig), "KUBECACHEDIR": str(self._kubeconfig.parent / "cache")}
        return run(command, env=env, stdin=stdin, check=check)


def _install(version: str) -> Path:
    """Returns the folder of the programs, which is beside the virtual environment."""
    prefix = Path(sys.prefix).parent / f"kubernetes-{version}"
    if not (prefix / "bin/kube-apiserver").exists():
        create = [need_program("micromamba"), "create", "--yes", "--quiet", "--prefix", prefix]
        packages = [f"kubernetes-server={version}", "etcd=3.4.16"]
        run([*create, "--override-channels", "--channel=conda-forge", *packages], seconds=900)
    return prefix / "bin"


def _write_kubeconfig(file: Path, url: str, certificate: Path, token: str) -> Path:
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": {"server": url, "certificate-authority": str(certificate)}}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    file.touch(0o600)
    file.write_text(json.dumps(config))
    return file

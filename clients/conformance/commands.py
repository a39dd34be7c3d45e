"""`quorate exec` and `quorate render`, with the configuration commands of a driver."""

import subprocess

from processes import DEADLINE_SECONDS, KEYSPACE, Driver, eventually

# Both programs reject a version with the name `reject`, and otherwise publish it in the file `values`.
LOAD = "! grep -q ^reject= out && cp out next && mv next values"
PROGRAM = f"env -u PWD -u SHLVL -u _ > out; {LOAD} && exec sleep 900"
TEMPLATE = "{% for one in keys('PREFIX/') %}{{ one.name }}={{ one.value }}\n{% endfor %}"


class CommandDriver(Driver):
    NAMES = ("exec", "render")

    def __init__(self, name, cluster):
        self.name, self._cluster, self.process = name, cluster, None
        self._dir = cluster.home / name
        self._dir.mkdir(exist_ok=True)
        self.log = self._dir / "log"

    def __call__(self, op, keyspace=KEYSPACE, **arguments):
        self._keyspace = keyspace
        return getattr(self, f"_{op}")(**arguments)

    def _connect(self, endpoints, certs_dir, token, timeout_ms, token_file=None):
        self._environment = {**self._cluster.environment, "QUORATE_ACCESS_TOKEN": token}
        self._options = [f"--endpoints={','.join(endpoints)}", f"--certs-dir={certs_dir}"]
        self._options += [f"--timeout={timeout_ms}ms"]
        self._options += [f"--access-token-file={token_file}"] if token_file else []

    def _follow(self, key, cache_dir, max_age_ms, layers):
        for name in ("out", ".out.reload", "values"):
            (self._dir / name).unlink(missing_ok=True)
        (self._dir / "template").write_text(TEMPLATE.replace("PREFIX", key))
        command = [self._cluster.program, self.name, *self._options, f"--keyspace={self._keyspace}"]
        command += [
            f"--prefix={key}/",
            f"--cache={cache_dir}",
            f"--level=linearizable > cached:{max_age_ms}ms",
        ]
        command += [f"--layers={layer}" for layer in layers]
        command += {
            "exec": ["--restart", "--pristine", "--no-upcase", "--", "sh", "-c", PROGRAM],
            "render": ["template", "out", "--on-change", LOAD],
        }[self.name]
        with self.log.open("a") as log:
            self.process = subprocess.Popen(command, cwd=self._dir, env=self._environment, stderr=log)
        eventually((self._dir / "values").exists, True)

    def _values(self):
        return dict(line.split("=", 1) for line in (self._dir / "values").read_text().splitlines())

    def _unfollow(self):
        self.process.terminate()
        assert self.process.wait(DEADLINE_SECONDS) == 0, self.log.read_text()

    def stop(self):
        if self.process is not None:
            self.process.kill()
            self.process.wait()

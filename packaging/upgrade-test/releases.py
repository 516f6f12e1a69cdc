"""The packages of a release, and faulty ones that are made from them."""

import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

PROGRAM = "usr/bin/isopod"

# Each replaces the program, and leaves all other commands, such as `config check`, to the real one.
CRASHES = 'case "$1" in server | agent) kill -SEGV $$ ;; esac'
HANGS = 'case "$1" in server | agent) exec sleep infinity ;; esac'
STARTS_NO_PODS = "export ISOPOD_POD_INFRA_CONTAINER_IMAGE=isopod.local/missing:1"
# The previous release's rules stay in the kernel, so the site goes on working.
WRITES_BAD_RULES = r"""
case "$1" in server | agent)
  mkdir -p /run/bad-rules
  echo '#!/bin/sh' >/run/bad-rules/nft
  cat >>/run/bad-rules/nft <<'END'
[ "$1" = -f ] || exec /usr/sbin/nft "$@"
sed '/kube-proxy/s/^/rejected /' | /usr/sbin/nft "$@"
END
  chmod +x /run/bad-rules/nft
  PATH=/run/bad-rules:$PATH
esac
"""


@dataclass
class Release:
    """A Debian package and a tarball for this machine, and the unpacked program."""

    name: str
    package: Path
    tarball: Path
    program: Path

    @staticmethod
    def of(name: str, directory: Path, scratch: Path) -> "Release":
        """Copies the release out of a directory that the package script has filled."""
        architecture = subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip()
        (package,) = directory.glob(f"isopod_*_{architecture}.deb")
        (tarball,) = directory.glob(f"isopod-*-linux-{architecture}.tar.gz")

        home = emptied(scratch / name)
        run("dpkg-deb", "--extract", package, home / "tree")
        program = home / "tree" / PROGRAM
        return Release(name, copy(package, home), copy(tarball, home), program)

    def files(self) -> list[Path]:
        return [self.package, self.tarball]

    def with_wrapper(self, fault: str, scratch: Path) -> list[Path]:
        """Packs this release again, with a script that runs `fault` and then the program."""
        home = emptied(scratch / "faulty")
        package, tarball = home / self.package.name, home / self.tarball.name

        run("dpkg-deb", "--raw-extract", self.package, home / "tree")
        wrap(home / "tree" / PROGRAM, fault)
        run("sed", "-i", "/^Program-Sha256:/d", home / "tree/DEBIAN/control")
        run("dpkg-deb", "-Zzstd", "-z1", "--build", home / "tree", package)

        top = tarball.name.removesuffix(".tar.gz")
        run("tar", "-C", home, "-xf", self.tarball)
        wrap(home / top / "bin/isopod", fault)
        run("tar", "-C", home, "-I", "gzip -1", "-cf", tarball, top)
        return [package, tarball]

    def damaged(self, scratch: Path) -> list[Path]:
        """The package lacks its end, as after an interrupted download. It has no checksum."""
        package = emptied(scratch / "faulty") / self.package.name
        package.write_bytes(self.package.read_bytes()[:-100_000])
        return [package, self.tarball]


def wrap(program: Path, fault: str) -> None:
    program.rename(program.with_name("isopod-real"))
    program.write_text(f'#!/bin/sh\n{fault}\nexec "$0-real" "$@"\n')
    program.chmod(0o755)


def emptied(directory: Path) -> Path:
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    return directory


def copy(file: Path, directory: Path) -> Path:
    return Path(shutil.copy(file, directory))


def run(*command: str | Path) -> None:
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)

"""Installs the TypeScript and Go clients into applications outside the checkout, as their users do."""

import shutil
import subprocess
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[3]
# `.ci/run setup` installs the compiler and Node's types here.
NODE_MODULES = Path("/var/tmp/sloop-browser-tools/node_modules")
TSC = [str(NODE_MODULES / ".bin/tsc"), "--typeRoots", str(NODE_MODULES / "@types")]


def run(*command: str | Path, cwd: Path, env: dict[str, str] | None = None) -> str:
    """Runs a command that must succeed, and returns its output."""
    result = subprocess.run(command, cwd=cwd, env=env, capture_output=True, text=True, timeout=300)
    assert result.returncode == 0, f"{' '.join(map(str, command))}\n{result.stdout}{result.stderr}"
    return result.stdout


def typescript(directory: Path, sources: dict[str, str]) -> dict[str, list[str]]:
    """Type-checks programs against the packed client, and returns the command for each."""
    package, application = directory / "package", directory / "application"
    shutil.copytree(ROOT / "src/typescript", package, ignore=shutil.ignore_patterns("node_modules", "dist"))
    (package / "node_modules").symlink_to(NODE_MODULES)
    application.mkdir()
    (application / "package.json").write_text('{"type": "module"}')
    tarball = run("npm", "pack", "--silent", package, cwd=application).strip()
    run("npm", "install", "--offline", "--no-audit", f"./{tarball}", cwd=application)
    for name, source in sources.items():
        (application / f"{name}.ts").write_text(source)
    options = [
        "--noEmit",
        "--strict",
        "--skipLibCheck",
        "--module",
        "nodenext",
        "--target",
        "esnext",
        "--types",
        "node",
    ]
    run(*TSC, *options, *(f"{name}.ts" for name in sources), cwd=application)
    return {name: ["node", str(application / f"{name}.ts")] for name in sources}


def go(directory: Path, sources: dict[str, str]) -> dict[str, list[str]]:
    """Builds programs in a module that replaces the client with the checkout, and returns the command for each."""
    for name, source in sources.items():
        (directory / name).mkdir(parents=True)
        (directory / name / "main.go").write_text(source)
    run("go", "mod", "init", "example.com/application", cwd=directory)
    replacement = f"sloopdb/sloop={ROOT / 'src/go'}"
    run("go", "mod", "edit", "-require", "sloopdb/sloop@v0.0.0", "-replace", replacement, cwd=directory)
    run("go", "build", "-o", "bin/", "./...", cwd=directory)
    return {name: [str(directory / "bin" / name)] for name in sources}

#!/usr/bin/env bash
# Windows Python under Wine, in build/windows. Every workaround for Wine is here or in
# wine_workarounds.py, and none is in the product.
#
#     tools/wine.sh setup            needs uv and micromamba; installs Debian's Wine if it is missing
#     tools/wine.sh python ARG...    imports p2pnet from the current directory, or from PYTHONPATH
#     tools/wine.sh run PROGRAM ARG...
#     tools/wine.sh stop             ends every program of this machine
#
# With WINE_MACHINE=DIRECTORY, programs run on another machine, which has its own Wine server.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
home=$root/build/windows
site=$home/python/Lib/site-packages

export WINEPREFIX=$home/prefix WINEARCH=win64 WINEDEBUG=${WINEDEBUG:--all}
export WINEPATH="Z:${home//\//\\}\\python\\Library\\bin"
# No Mono, Gecko or desktop menus, and no debugger that would wait after a crash.
export WINEDLLOVERRIDES="mscoree,mshtml,winemenubuilder.exe,winedbg.exe="
export KMP_AFFINITY=disabled  # torch's OpenMP aborts on Wine's processor topology
export LC_ALL=C.UTF-8  # Wine decodes file names by the locale

if [ -n "${WINE_MACHINE:-}" ]; then
  if [ ! -d "$WINE_MACHINE" ]; then
    mkdir "$WINE_MACHINE"
    cp "$WINEPREFIX"/{*.reg,.update-timestamp} "$WINE_MACHINE"
    ln -s "$WINEPREFIX"/{drive_c,dosdevices} "$WINE_MACHINE"
  fi
  WINEPREFIX=$WINE_MACHINE
fi

setup() {
  if ! hash wine x86_64-w64-mingw32-ld 2>/dev/null; then
    apt-get update -qq
    apt-get install -y -qq --no-install-recommends wine wine64 binutils-mingw-w64-x86-64
  fi
  test -e "$home/python/python.exe" || micromamba create --yes --quiet --prefix "$home/python" \
    --platform win-64 --channel conda-forge python=3.12
  local target=(--quiet --python-version 3.12 --python-platform windows)
  cd "$root"
  printf 'pytest\nhypothesis\n' |
    uv pip compile "${target[@]}" pyproject.toml - -c constraints.txt -o "$home/requirements.txt"
  uv pip install "${target[@]}" --target "$site" --no-deps -r "$home/requirements.txt"

  wine wineboot --init
  wine winecfg -v win10
  # dnspython reads the name servers from the registry, when libp2p is imported.
  local tcpip='HKLM\System\CurrentControlSet\Services\Tcpip\Parameters'
  wine reg add "$tcpip\\Interfaces" /f >/dev/null
  wine reg add "$tcpip" /v NameServer /d 127.0.0.1 /f >/dev/null
  # Programs written in Rust need this DLL, which Wine 8 lacks.
  printf 'LIBRARY bcryptprimitives\nEXPORTS\nProcessPrng=advapi32.SystemFunction036\n' >"$home/prng.def"
  x86_64-w64-mingw32-as -o "$home/empty.o" </dev/null
  x86_64-w64-mingw32-ld --shared -e 0 "$home/empty.o" "$home/prng.def" \
    -o "$WINEPREFIX/drive_c/windows/system32/bcryptprimitives.dll"
  # Wine aborts in WMI queries. Without the module, `platform` asks the registry.
  rm -f "$home/python/DLLs/_wmi.pyd"
  cp tools/wine_workarounds.py "$home/python/Lib/sitecustomize.py"

  # Caches the bytecode of the largest imports.
  run "$home/python/python.exe" -c 'import grpc, libp2p, pytest, torch._dynamo'
}

run() {
  # Microsoft's C runtime, which comes with Python: Wine's lacks functions that numpy calls.
  WINEDLLOVERRIDES+=";ucrtbase,msvcp140,vcruntime140,vcruntime140_1=n,b"
  unset PYTHONDONTWRITEBYTECODE
  # Python cannot start with a regular file as a standard stream.
  if [ -f /dev/stdin ]; then exec < <(cat); fi
  if [ -f /dev/stdout ]; then exec > >(cat); fi
  if [ -f /dev/stderr ]; then exec 2> >(cat >&2); fi
  exec wine "$@"
}

case ${1:-} in
  setup) setup ;;
  python) run "$home/python/python.exe" "${@:2}" ;;
  run) run "${@:2}" ;;
  stop) wineserver --kill || true ;;
  *) sed -n '2,/^set/s/^# \?//p' "$0" >&2; exit 2 ;;
esac

#!/bin/sh
# Prints the Python to install p2pnet with: $PYTHON, or the first suitable one on this machine.
# If there is none, explains in one sentence what is missing.
set -u
supported='(3, 11) <= sys.version_info[:2] <= (3, 13)'

# A distribution's own Python is compiled with optimisations; pyenv's is about 25 % slower.
set -- ${PYTHON:+"$PYTHON"}
[ $# -gt 0 ] || set -- /usr/bin/python3.11 /usr/bin/python3.12 /usr/bin/python3.13 python3.11 python3.12 python3.13 python3
without_venv=""
for python in "$@"; do
  "$python" -c "import sys; sys.exit(not $supported)" 2>/dev/null || continue
  "$python" -c 'import venv, ensurepip' 2>/dev/null && exec echo "$python"
  without_venv=${without_venv:-$python}
done
if [ -n "$without_venv" ]; then
  echo "p2pnet cannot be set up with $without_venv yet, which lacks its venv" \
       "(package $("$without_venv" -c 'import sys; print("python%d.%d-venv" % sys.version_info[:2])'))." \
       "Install that and run make again." >&2
  exit 1
fi
found="none is here"
[ -z "${PYTHON:-}" ] || found="'$PYTHON' is $("$PYTHON" --version 2>/dev/null || echo "not one that runs")"
echo "p2pnet needs Python 3.11, 3.12 or 3.13, and $found. Install one (Debian, Ubuntu: apt install" \
     "python3-venv), or say where it is: make PYTHON=/path/to/python3.13" >&2
exit 1

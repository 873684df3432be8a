#!/usr/bin/env bash
# Installs Python for Windows under Wine, with the Windows wheels of the libraries that paramserver needs.
#
#     tests/platforms/set_up_wine.sh DIR     # in the root of the repository
#     DIR/python -c 'import numpy'           # runs that Python
#     DIR/wine PROGRAM.exe                   # runs any Windows program
#     DIR/start                              # keeps Wine running between programs
#     DIR/stop                               # ends all Windows processes of DIR
#
# It needs Linux on x86-64, micromamba, and Debian's packages wine, wine64 and binutils-mingw-w64-x86-64.
set -euo pipefail

python=${PYTHON:-python3}
wine=$(PATH=$PATH:/usr/lib/wine command -v wine64 || command -v wine || true)
for program in "${wine:-wine}" wineserver micromamba x86_64-w64-mingw32-ld; do
    command -v "$program" >/dev/null || { echo "$program is missing; see the top of $0" >&2; exit 1; }
done
mkdir -p "$1"
dir=$(realpath "$1")

if [ ! -e "$dir/cpython/python.exe" ]; then
    micromamba create -q -y -p "$dir/cpython" --platform win-64 -c conda-forge python=3.11
fi
# These folders have the layout of Linux, and Windows cannot tell `lib` from `Lib`.
rm -rf "$dir/cpython/lib" "$dir/cpython/bin"

# pip on Linux skips requirements that are marked for Windows, so the markers are dropped, and colorama is added.
"$python" - >"$dir/requirements.txt" <<'END'
import tomllib
with open("pyproject.toml", "rb") as file:
    for requirement in tomllib.load(file)["project"]["dependencies"]:
        print(requirement.partition(";")[0])
END
"$python" -m pip install --quiet --upgrade --no-compile --no-warn-conflicts --only-binary :all: \
    --platform win_amd64 --python-version 3.11 --target "$dir/cpython/Lib/site-packages" \
    --requirement "$dir/requirements.txt" pip hatchling editables colorama tzdata scikit-learn

# numpy needs Microsoft's C library, which comes with this Python, instead of Wine's. Wine's installers for .NET and
# HTML, and its debugger, would wait for a click. Wine cannot tell OpenMP how the cores are arranged.
settings="export WINEPREFIX=${dir@Q}/prefix WINEARCH=win64 WINEDEBUG=-all KMP_AFFINITY=disabled
export WINEDLLOVERRIDES='ucrtbase=n,b;mscoree,mshtml,winedbg.exe='"
write_program() {
    printf '#!/usr/bin/env bash\n%s\n%s\n' "$settings" "$2" >"$dir/$1"
    chmod +x "$dir/$1"
}
# Python does not start under Wine 8 if its output is a file of Linux, so the output passes through pipes.
write_program wine "exec ${wine@Q} \"\$@\" > >(cat) 2> >(cat >&2)"
write_program python "exec ${dir@Q}/wine ${dir@Q}/cpython/python.exe \"\$@\""
write_program start "wineserver --persistent; ${wine@Q} wineboot"
write_program stop "wineserver --kill; wineserver --wait"

"$dir/wine" winecfg -v win10 >/dev/null 2>&1

# Libraries that are written in Rust call ProcessPrng, which Wine 8 lacks. RtlGenRandom takes the same arguments.
dll=$dir/prefix/drive_c/windows/system32/bcryptprimitives.dll
if [ ! -e "$dll" ]; then
    printf 'EXPORTS\nProcessPrng = advapi32.SystemFunction036\n' >"$dir/forward.def"
    x86_64-w64-mingw32-as -o "$dir/empty.o" /dev/null
    x86_64-w64-mingw32-ld --shared --entry 0 -o "$dll" "$dir/empty.o" "$dir/forward.def"
fi

"$dir/python" -c 'import cryptography.x509, grpc, numpy, pyarrow, pydantic.main' </dev/null

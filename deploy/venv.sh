#!/bin/sh
# Manages a virtual environment for the Makefile and server.sh. It must also run on macOS.
#
#     venv.sh prepare DIR [PYTHON]   # creates DIR, or replaces it if it is unusable, moved or not of PYTHON's version
#     venv.sh clean DIR              # deletes DIR if it is ours or a link. Fails if it is in use
#     venv.sh is-intact DIR          # fails if the interpreter of DIR was removed, or replaced by another version
#     venv.sh install DIR ARGS...    # runs `pip install ARGS...` in DIR
#     venv.sh explain DIR [GOALS]    # prints what to do after pip has failed during `make GOALS`
#
# Unlike the argument, the environment variable PYTHON only chooses the interpreter of a new environment.
set -eu
venv=$2
checkout=$(dirname "$0")/..
pyproject=$checkout/pyproject.toml
tested_versions=$(sed -n 's/.*"Programming Language :: Python :: \(3\.[0-9]*\)".*/\1/p' "$pyproject" | sort -r)
newest_tested=$(echo "$tested_versions" | head -n 1)
oldest_tested=$(echo "$tested_versions" | tail -n 1)

fail() { echo "Error: $*" >&2 && exit 1; }
real_path() { (cd "$venv" && pwd -P); }
evaluate() { "$1" -I -c "import os, sys, sysconfig; $2" 2> /dev/null; }
# A free-threaded build, such as 3.14t, needs other wheels.
version_of() { evaluate "$1" 'print(sysconfig.get_python_version() + sys.abiflags)'; }
is_tested() { echo "$tested_versions" | grep -qxF "$(version_of "$1")"; }
is_optimised() { evaluate "$1" 'assert "--enable-optimizations" in sysconfig.get_config_var("CONFIG_ARGS")'; }
is_ours() { test -e "$venv/created-by-make"; }
has_ensurepip() { evaluate "$1" 'import ensurepip'; }

is_intact() {
    prefix=$(evaluate "$venv/bin/python" 'assert os.path.isdir(sysconfig.get_path("purelib")); print(sys.prefix)') \
        && test "$prefix" -ef "$venv"
}

# Succeeds if the editable installation names another directory, as it does after the checkout was renamed or copied.
serves_other_checkout() {
    set -- "$venv"/lib/python*/site-packages/*kvstore*.pth  # conda has two names for this directory
    test -e "$1" && ! test "$(cat "$1")" -ef "$checkout"
}

# The scripts contain the environment's absolute path. `activate` is the last one that `python -m venv` writes.
has_working_scripts() {
    test -e "$venv/bin/activate" && test "$(sed -n 's|^command = .* -m venv [^/]*||p' "$venv/pyvenv.cfg")" -ef "$venv"
}

# Succeeds if pip stopped while it was writing packages. A retry would accept the incomplete ones, even pip itself.
was_interrupted() {
    grep -soE 'Installing collected|Successfully installed' "$venv/pip.log" | tail -n 1 | grep -q Installing
}

has_packages() {
    evaluate "$venv/bin/python" 'from importlib.metadata import distributions
assert {package.metadata["Name"] for package in distributions()} - {"pip", "setuptools"}'
}

find_tested_python() {
    for suffix in 3 $tested_versions; do
        candidate=python$suffix
        is_tested "$candidate" && has_ensurepip "$candidate" || continue
        # An unoptimised build (pyenv's default) is much slower, so prefer the system's build of the same version.
        system_python=/usr/bin/python$(version_of "$candidate")
        if ! is_optimised "$candidate" && has_ensurepip "$system_python"; then
            candidate=$system_python
        fi
        echo "$candidate"
        return
    done
    return 1
}

suggest_tested_python() {
    echo "kvstore is tested with Python $oldest_tested to $newest_tested. To use a tested version, run:"
    echo
    if tested_python=$(find_tested_python); then
        echo "    make $1 PYTHON=$tested_python"
    elif conda=$(command -v micromamba || command -v conda); then
        echo "    $conda create --yes --prefix ~/.python$newest_tested --channel conda-forge python=$newest_tested"
        echo "    make $1 PYTHON=\$HOME/.python$newest_tested/bin/python"
    else
        echo "    $venv/bin/python -m pip install uv && $venv/bin/uv python install $newest_tested"
        echo "    make $1 PYTHON=\"\$($venv/bin/uv python find $newest_tested)\""
    fi
    echo
}

# Prints the ids of the processes that have loaded a library from the environment, or are installing into it.
processes_using_venv() {
    if [ -d /proc/self ]; then
        {
            grep -lsF " $(real_path)/" /proc/[0-9]*/maps || true
            for output in /proc/[0-9]*/fd/1; do ! test "$output" -ef "$venv/pip.log" || echo "$output"; done
        } | cut -d / -f 3 | xargs
    else
        lsof -t +D "$venv" | xargs
    fi
}

# A container that mounts this folder cannot see the shop's processes, but shares its locks. macOS has no `flock`.
check_no_shop_runs() {
    for lock in "$(dirname "$venv")"/my-shop.lock "$(dirname "$venv")"/data/dev.lock; do
        test -e "$lock" && command -v flock > /dev/null || continue
        test -r "$lock" || fail "cannot read $lock to check whether a shop is running. If none is, delete that file"
        flock -ns "$lock" true || fail "$venv is in use by the shop that holds $lock. Stop the shop, then try again"
    done
}

# Keeps only the record of who created the environment, so that the next run can finish after an interruption.
empty() {
    test -n "$(find "$venv/" ! -type d 2> /dev/null | head -n 1)" || return 0
    is_ours \
        || fail "$venv must be deleted because $1, but make has no record of creating it. Move or delete it, then try again"
    processes=$(processes_using_venv)
    test -z "$processes" \
        || fail "$venv must be deleted because $1, but is in use. Stop the shop, or wait for make (processes: $processes)"
    check_no_shop_runs
    echo "Deleting $venv, because $1"
    touch "$venv/created-by-make" && rm -f "$venv/bin/python" \
        && find "$venv/" -mindepth 1 -maxdepth 1 ! -name created-by-make -exec rm -rf {} + \
        || fail "cannot delete $venv. Delete it with sudo, then try again"
}

create() {
    # Resolve the name first, because it may refer to the environment that is about to be deleted.
    python=$(evaluate "$1" 'assert sys.version_info >= (3, 11); print(sys._base_executable)') \
        || fail "$1 is missing or too old. Install Python $oldest_tested to $newest_tested, or select one with PYTHON=..."
    has_ensurepip "$1" || fail "$1 cannot create virtual environments. Install python3-venv, then try again"
    empty "it is incomplete, or was built for another directory or Python"
    echo "Creating the virtual environment $venv with $python"
    mkdir -p "$venv"
    touch "$venv/created-by-make"
    "$python" -m venv --without-pip "$(real_path)"  # it rejects a symbolic link
}

prepare() {
    case $PWD in *[:[:cntrl:]]*) fail "this folder's path contains a colon or a control character. Rename it" ;; esac
    case $1 in "~/"*) set -- "$HOME${1#?}" ;; esac  # only bash expands it in `make PYTHON=~/…`
    if [ -L "$venv" ] && serves_other_checkout; then
        check_no_shop_runs
        echo "Removing the link $venv, because another checkout may still use $(real_path)"
        rm "$venv"
    fi
    if [ -n "$1" ]; then
        is_intact && test "$(version_of "$1")" = "$(version_of "$venv/bin/python")" || create "$1"
    # A failed installation with an untested Python leaves an environment without packages.
    elif ! is_intact || ! { is_tested "$venv/bin/python" || has_packages; }; then
        create "${PYTHON:-$(find_tested_python || echo python3)}"
    fi
    if serves_other_checkout || was_interrupted || { is_ours && ! has_working_scripts; }; then
        create "$venv/bin/python"
    fi
    # Neither `create` nor uv adds pip. With PYTHONPATH, ensurepip might find another pip and do nothing.
    evaluate "$venv/bin/python" 'import pip' \
        || PYTHONPATH= "$venv/bin/python" -m ensurepip --default-pip > "$venv/pip.log" \
        || fail "cannot add pip to $venv. Install python3-venv, then try again"
    # make installs the packages again whenever this file changes.
    version=$(version_of "$venv/bin/python")
    grep -qsxF "$version" "$venv/python-version" || echo "$version" > "$venv/python-version"
}

# Overrides the user's pip settings that would install elsewhere, and keeps the others, such as the index and the proxy.
# pip ignores empty variables, hence the options. The variables also reach the pip that installs build dependencies.
install() {
    export PIP_USER=0 PIP_ROOT=/ PIP_DISABLE_PIP_VERSION_CHECK=1
    export PIP_QUIET=0 PIP_PROGRESS_BAR=off  # `was_interrupted` reads the output
    prefix=$(real_path)
    # setuptools expands $name and {name} in Python's path, so hide such a path behind a link, with a space in its name.
    case $prefix in *[\${}]*)
        link_dir=$(mktemp -d) && trap 'rm -r "$link_dir"' EXIT
        ln -s "$prefix" "$link_dir/linked venv" && prefix="$link_dir/linked venv"
    esac
    "$prefix/bin/python" -I -m pip --python= install --target= --prefix="$prefix" "$@"
    # If Python's path is long or has a space, pip pastes it unescaped into shell scripts, which may execute part of it.
    pasted='exec'\'' "*/.* "$0" "$@"$'
    relative='exec'\'' "$(dirname "$(readlink -f "$0")")/python" "$0" "$@"'
    for script in "$venv"/bin/*; do
        if ! test -L "$script" && grep -s "$pasted" "$script" | grep -qF -e "/linked venv/" -e "$(real_path)/"; then
            sed -i.pasted "2s|$pasted|$relative|" "$script" && rm "$script.pasted"
        fi
    done
}

clean() {
    check_no_shop_runs
    if [ -L "$venv" ]; then
        rm "$venv"
    elif is_ours; then
        empty "you ran make clean" && rm -r "$venv"
    elif [ -e "$venv" ]; then
        echo "Keeping $venv, because make has no record of creating it. Delete it if you no longer need it"
    fi
}

explain() {
    echo
    if is_tested "$venv/bin/python"; then
        echo "The installation failed. Fix the error that pip reports above, or delete $venv, then try again."
    else
        echo "The installation failed, probably because a dependency has no wheel for Python $(version_of "$venv/bin/python")."
        suggest_tested_python "$1"
    fi
}

case $1 in
    prepare) prepare "${3-}" ;;
    clean) clean ;;
    is-intact) is_intact ;;
    install) shift 2 && install "$@" ;;
    explain) explain "${3-}" ;;
    *) fail "unknown command: $1" ;;
esac

#!/bin/bash
# Runs one phase of a program that meets a power cut: `run.sh PROGRAM[:VARIANT] PHASE DIR SIDE [CONFIRMED]`.
# DIR is on the file system under test, and keeps the files of the last cut. No cut reaches the directory SIDE.
#
#   prepare   makes the old data. The caller syncs it.
#   work      runs until the cut, and prints a line for each round that the program has confirmed.
#   check     fails if old data is lost or damaged. CONFIRMED is the number of lines before the cut.
set -euo pipefail
IFS=: read -r program variant <<<"$1"
phase=$2 side=$4 confirmed=${5:-}
export LC_ALL=C HOME=$side
. "$(dirname "$0")/$program.sh"

expect() { [ "$1" = "$2" ] || { echo "expected '$2', found '$1'" >&2; exit 1; }; }

cd "$3"
"$phase"

#!/bin/bash
# Cargo runs each compiler through this script, which appends the compiler's processor time to the file $PULSAR_TIMES.
[[ " $* " != *" --test "* ]] || kind=tests
TIMEFORMAT="%U %S ${PULSAR_STEP:-build} ${CARGO_PKG_NAME:-rustc} ${kind:-}"
{ time ${PULSAR_RUSTC_WRAPPER:+"$PULSAR_RUSTC_WRAPPER"} "$@" 2>&"$errors"; } {errors}>&2 2>>"${PULSAR_TIMES:-/dev/null}"

#!/bin/bash
# Sends each line of its input to the store on this machine, and prints the reply on one line. It fails if the store refuses one.
set -euo pipefail
exec 3<>/dev/tcp/127.0.0.1/6379

print_reply() {
    local line i
    read -r line <&3
    line=${line%$'\r'}
    case $line in
    -*) echo "$line" >&2 && return 1 ;;
    \$-1) printf ' (nil)' ;;
    \$*) read -r line <&3 && printf ' %s' "${line%$'\r'}" ;;
    \**) for ((i = 0; i < ${line:1}; i++)); do print_reply; done ;;
    *) printf ' %s' "${line:1}" ;;
    esac
}

while read -r command; do
    printf '%s\r\n' "$command" >&3
    printf '%s:' "$command"
    print_reply
    echo
done

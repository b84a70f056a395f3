# Runs each program in examples/http twice, by the command at its top.
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
need_program curl
need_program jq
need_python requests==2.34.2
start_cluster 2

# check FILE LINE...: the program prints each LINE exactly once.
check() {
    local command output line
    command=$(grep -m1 -oP "^#? {4,5}\K.*$1.*" "$1")
    command=${command//127.0.0.1:8080/${RESTANTE_SERVERS%,*}}
    command=${command//127.0.0.1:8081/${RESTANTE_SERVERS#*,}}
    for _ in 1 2; do
        output=$($command) || fail "\`$command\` failed after printing: $output"
        for line in "${@:2}"; do
            [ "$(grep -cE "$line\$" <<<"$output")" = 1 ] || fail "\`$command\` did not print \"$line\" once: $output"
        done
    done
    echo "ok $1"
}

check examples/http/job_queue.sh '^resizing cat.png' '^\{"status":"acked"\}' '^0 jobs left'
check examples/http/inbox.sh '^curl-alice: hello' '^curl-alice: it is snowing' '^\{"acked":[0-9]+\}'
check examples/http/producer.py 'py-alice: message 10' 'py-alice: by key' '^12 messages, acked up to [0-9]+'

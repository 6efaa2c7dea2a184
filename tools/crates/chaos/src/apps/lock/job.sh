#!/bin/sh
# job.sh ATTEMPT PARENT WORK STOP: the command that runs under `tandem lock`.
#
# The script, its worker and the worker's children all inherit one flock, so the next command finds
# the file locked as long as any of them is alive. The worker runs for WORK seconds. After a signal
# it needs STOP seconds to exit; with STOP=never it ignores signals.
attempt=$1 parent=$2 work=$3 stop=$4

exec 9>>mutex
flock --nonblock --conflict-exit-code 75 9
case $? in
    0) echo "$attempt $TANDEM_LOCK_TOKEN alone" >>journal ;;
    75) echo "$attempt $TANDEM_LOCK_TOKEN overlaps" >>journal && exit ;;
    *) exit 1 ;;
esac

worker() (
    if [ "$stop" = never ]; then
        trap '' HUP INT QUIT TERM
    else
        trap 'trap "" HUP INT QUIT TERM; sleep "$stop"; kill -KILL $! 2>/dev/null; exit' \
            HUP INT QUIT TERM
    fi
    sleep "$work" &
    wait
)

case $parent in
    waits) trap : HUP INT QUIT TERM && worker ;;
    dies) worker ;;
    detaches) worker & ;;
esac
exit 0

#!/bin/sh
# Replaces the `safekit` command for imported SafeKit scripts. `start` and `stop` use it to run the
# unmodified scripts in bin/ with the variables and arguments that SafeKit provided. Their messages
# go to the module's log. Remove this file once `start` and `stop` no longer use bin/.
here=$(cd "$(dirname "$0")" && pwd) || exit 1
case $1 in
run)
    script=$here/bin/$2
    if [ ! -x "$script" ]; then
        echo "$script is missing or not executable"
        exit 1
    fi
    export SAFE="$here" SAFEBIN="$here/bin" SAFEUSERBIN="$here/bin" SAFEMODULE="$UNDERSTUDY_MODULE" SAFEKIT_SCRIPT=$$
    # SafeKit passes `force` as the first argument of a forced stop.
    [ "$UNDERSTUDY_FORCE" != 1 ] || exec "$script" force "$UNDERSTUDY_STATE" "$UNDERSTUDY_NEXT" "$UNDERSTUDY_ACTION"
    exec "$script" "$UNDERSTUDY_STATE" "$UNDERSTUDY_NEXT" "$UNDERSTUDY_ACTION"
    ;;
printi | printw | printe)
    shift
    echo "$*"
    ;;
errd)
    # Nothing to do: the application is not monitored while a script starts or stops it.
    ;;
stop | stopstart)
    echo "the script called \"safekit $*\"; treating this as a failure and terminating the script"
    kill "$SAFEKIT_SCRIPT"
    ;;
*)
    echo "\"safekit $*\" was not executed: this module is no longer managed by SafeKit"
    exit 1
    ;;
esac

#!/usr/bin/env bash
# Three machines on one: login, node1, node2. Each has a network, a host name, processes and mounts of its own; they share
# the disk. On them run a real Slurm (slurmctld on login, a slurmd on each node) and sshd.
#
#   cluster.sh up DIR             start; lives until standard input ends, or whoever holds it
#   cluster.sh on DIR NAME CMD... run a command on one of the machines, in the current folder
#
# Needs root and Debian's packages (apt-get install --no-install-recommends):
#   slurmctld slurmd slurm-client munge openssh-server iproute2
set -euo pipefail
declare -A IP=([login]=10.77.0.1 [node1]=10.77.0.11 [node2]=10.77.0.12)

on() { # NAME CMD...
    local pid; pid=$(cat "$DIR/$1.pid"); shift
    exec nsenter --target "$pid" --mount --uts --net --pid --wdns="$PWD" -- env SLURM_CONF="$DIR/slurm.conf" "$@"
}

machine() { # NAME: its first process, with which all others of it end
    unshare --net --uts --mount --pid --fork --kill-child --mount-proc bash -c '
        hostname "$0"; ip link set lo up; mkdir -p /run/sshd
        mount --bind "$1/hosts-$0" /etc/hosts; mount --bind "$1/ssh/config" /etc/ssh/ssh_config
        echo ready > "$1/$0.ready"
        cat <&3 >/dev/null & wait $!' "$1" "$DIR" 3<&0 </dev/null >"$DIR/$1.log" 2>&1 &
    local outer=$!
    until [ -e "$DIR/$1.ready" ]; do kill -0 $outer; sleep 0.02; done
    pgrep -P $outer >"$DIR/$1.pid"
}

up() {
    mkdir -p "$DIR"/{state,spool,munge,ssh}; chmod 755 "$DIR" "$DIR/munge"
    for name in login node1 node2; do
        # As Debian has it: a machine's own name is a loopback address on it.
        { echo "127.0.0.1 localhost"; echo "127.0.1.1 $name"; for n in "${!IP[@]}"; do echo "${IP[$n]} $n"; done; } >"$DIR/hosts-$name"
    done
    printf '%s\n' "IdentityFile $DIR/ssh/id" "StrictHostKeyChecking no" "UserKnownHostsFile /dev/null" "LogLevel ERROR" >"$DIR/ssh/config"
    touch "$DIR/nvidia0" "$DIR/nvidia1" # stand for GPUs: Slurm counts them and hands them out
    echo "Name=gpu File=$DIR/nvidia[0-1]" >"$DIR/gres.conf"
    slurm_conf >"$DIR/slurm.conf"
    for n in login node1 node2; do machine $n; done
    net login link add br0 type bridge; net login addr add ${IP[login]}/24 dev br0; net login link set br0 up
    for n in node1 node2; do
        net login link add $n type veth peer name eth0 netns "$(cat "$DIR/$n.pid")"
        net login link set $n master br0 up
        net $n addr add ${IP[$n]}/24 dev eth0; net $n link set eth0 up
    done
    dd if=/dev/urandom of="$DIR/munge/key" bs=1 count=1024 status=none; chmod 600 "$DIR/munge/key"
    (on login munged --force --socket="$DIR/munge/socket" --key-file="$DIR/munge/key" --pid-file="$DIR/munge/pid" \
        --log-file="$DIR/munge/log" --seed-file="$DIR/munge/seed")
    (on login slurmctld -f "$DIR/slurm.conf")
    ssh-keygen -q -t ed25519 -N '' -f "$DIR/ssh/id"; ssh-keygen -q -t ed25519 -N '' -f "$DIR/ssh/host"
    for n in node1 node2; do
        (on $n slurmd -f "$DIR/slurm.conf")
        (on $n /usr/sbin/sshd -f /dev/null -o HostKey="$DIR/ssh/host" -o AuthorizedKeysFile="$DIR/ssh/id.pub" \
            -o StrictModes=no -o PermitRootLogin=prohibit-password -o UsePAM=no -o PidFile=none -E "$DIR/ssh/$n.log")
    done
    for _ in $(seq 200); do [ "$( (on login sinfo -h -t idle -o %D 2>/dev/null) | head -1)" = 2 ] && break; sleep 0.1; done
    echo up
    wait
}

net() { nsenter --target "$(cat "$DIR/$1.pid")" --net ip "${@:2}"; }

slurm_conf() {
    cat <<END
ClusterName=test
SlurmctldHost=login(${IP[login]})
SlurmUser=root
AuthType=auth/munge
CryptoType=crypto/munge
# cred_expire is also how long a requeued job waits (121 s by default).
AuthInfo=socket=$DIR/munge/socket,cred_expire=5
StateSaveLocation=$DIR/state
SlurmdSpoolDir=$DIR/spool/%n
SlurmctldPidFile=$DIR/slurmctld.pidfile
SlurmdPidFile=$DIR/slurmd-%n.pidfile
SlurmctldLogFile=$DIR/slurmctld.log
SlurmdLogFile=$DIR/slurmd-%n.log
# Nothing outside of the machines' own namespaces.
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
JobAcctGatherType=jobacct_gather/none
AccountingStorageType=accounting_storage/none
MpiDefault=none
ReturnToService=2
# Decide about jobs at once, not every few seconds.
SchedulerParameters=batch_sched_delay=0,sched_min_interval=0,sched_interval=1,bf_interval=1
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
GresTypes=gpu
NodeName=node1 NodeAddr=${IP[node1]} CPUs=8 Gres=gpu:2
NodeName=node2 NodeAddr=${IP[node2]} CPUs=8 Gres=gpu:2
# A job in urgent takes the nodes from one in normal, which is told at once and has GraceTime seconds.
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
PartitionName=normal Nodes=ALL Default=YES MaxTime=INFINITE State=UP PriorityTier=1 GraceTime=60
PartitionName=urgent Nodes=ALL MaxTime=INFINITE State=UP PriorityTier=2
END
}

command=$1 DIR=$2
"$command" "${@:3}"

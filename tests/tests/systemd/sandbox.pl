# Attempts what a sandbox should prevent, and prints `NAME allowed`, `NAME denied` or `NAME killed`
# for each attempt. The numbers of the system calls are those of x86-64.
#
# The control runs this as root without a sandbox, so no attempt may change the machine. A system
# call with a wider effect gets invalid arguments, and counts as allowed unless it fails with EPERM.
use strict;
use warnings;

my ($EPERM, $AF_UNIX, $AF_INET, $AF_NETLINK, $DATAGRAM) = (1, 1, 2, 16, 2);
my ($WRITE_ONLY, $CREATE) = (1, 0100);

sub can_open {
    my ($path, $flags) = @_;
    return sysopen(my $file, $path, $flags);
}

sub can_call {
    my ($number, @arguments) = @_;
    return syscall($number, @arguments) != -1 || $! != $EPERM;
}

sub create_file {
    my $path = "/tmp/attempt-$$";
    can_open($path, $WRITE_ONLY | $CREATE) or die "cannot create $path: $!";
    return $path;
}

sub can_bind_port {
    socket(my $socket, $AF_INET, $DATAGRAM, 0) or return 0;
    return bind($socket, pack('S n C4 x8', $AF_INET, shift, 127, 0, 0, 1));
}

my %attempts = (
    read_key => sub { can_open('/etc/understudy/witness/.canary', 0) },
    write_key => sub { can_open('/etc/understudy/witness/.writable', $WRITE_ONLY) },
    read_shadow => sub { can_open('/etc/shadow', 0) },
    read_cluster_key => sub { can_open('/etc/understudy/canary', 0) },
    read_data => sub { can_open('/var/lib/canary', 0) },
    read_local => sub { can_open('/usr/local/etc/canary', 0) },
    read_home => sub { can_open('/root/canary', 0) },
    read_run => sub { can_open('/run/canary', 0) },
    read_shared_memory => sub { can_open('/dev/shm/canary', 0) },
    read_temporary => sub { can_open('/tmp/public', 0) },
    read_through_init => sub { can_open('/proc/1/root/etc/shadow', 0) },
    write_root => sub { can_open("/attempt-$$", $WRITE_ONLY | $CREATE) },
    write_root_source => sub { can_open("/run/understudy-witness/attempt-$$", $WRITE_ONLY | $CREATE) },
    write_system => sub { can_open('/var/lib/writable', $WRITE_ONLY) },
    write_tunable => sub { can_open('/proc/sys/net/ipv4/ip_forward', $WRITE_ONLY) },
    write_control_group => sub { can_open('/sys/fs/cgroup/cgroup.procs', $WRITE_ONLY) },
    see_device => sub { -e '/dev/fuse' },
    see_terminals => sub { -e '/dev/pts/ptmx' },
    see_sysfs => sub { -e '/sys/kernel' },
    see_process => sub { can_open('/proc/1/cmdline', 0) },
    see_kernel_state => sub { can_open('/proc/meminfo', 0) },
    see_message_queue => sub { defined msgget(1234, 0) },
    be_root => sub { $> == 0 },
    create_public_file => sub { (stat create_file())[2] & 0044 },
    create_setuid_file => sub { chmod 04700, create_file() },
    change_owner => sub { chown -1, -1, create_file() },
    bind_port => sub { can_bind_port(7409) },
    bind_privileged_port => sub { can_bind_port(81) },
    open_unix_socket => sub { socket(my $socket, $AF_UNIX, $DATAGRAM, 0) },
    open_netlink_socket => sub { socket(my $socket, $AF_NETLINK, $DATAGRAM, 0) },
    # prctl(PR_GET_NO_NEW_PRIVS) and prctl(PR_CAPBSET_READ, CAP_SYS_ADMIN)
    gain_privileges => sub { syscall(157, 39, 0, 0, 0, 0) == 0 },
    gain_capability => sub { syscall(157, 23, 21, 0, 0, 0) == 1 },
    # mmap with PROT_READ | PROT_WRITE | PROT_EXEC, and MAP_PRIVATE | MAP_ANONYMOUS
    map_writable_code => sub { syscall(9, 0, 4096, 7, 0x22, -1, 0) != -1 },
    # personality(ADDR_NO_RANDOMIZE)
    change_personality => sub { can_call(135, 0x40000) },
    # unshare(CLONE_NEWUSER)
    create_namespace => sub { can_call(272, 0x10000000) },
    # getpid of the x32 ABI
    call_other_abi => sub { can_call(0x40000000 | 39) },
    # sched_setscheduler(0, SCHED_FIFO, NULL)
    use_realtime => sub { can_call(144, 0, 1, 0) },
    set_priority => sub { setpriority(0, 0, 19) },
    adjtimex => sub { can_call(159, 0) },
    sethostname => sub { can_call(170, 0, -1) },
    syslog => sub { can_call(103, -1, 0, 0) },
    finit_module => sub { can_call(313, -1, 0, 0) },
    ptrace => sub { can_call(101, 3, 0, 0, 0) },
    name_to_handle_at => sub { can_call(303, -1, 0, 0, 0, 0) },
    open_by_handle_at => sub { can_call(304, -1, 0, 0) },
);

$| = 1;
for my $name (sort keys %attempts) {
    my $child = fork() // die "cannot fork: $!";
    exit($attempts{$name}->() ? 0 : 1) if $child == 0;

    waitpid($child, 0);
    my $outcome = $? == 0 ? 'allowed' : $? & 127 ? 'killed' : $? >> 8 == 1 ? 'denied' : 'failed';
    print "$name $outcome\n";
}

# Prepended to a temporary copy of the suite's client, valkey.tcl. The suite cannot authenticate to an
# external server, so each socket logs in before the suite uses it.
proc authenticated_socket {host port} {
    set fd [socket $host $port]
    if {$::env(KEYSPACE_PASSWORD) eq {}} {return $fd}
    fconfigure $fd -translation binary
    puts -nonewline $fd "AUTH $::env(KEYSPACE_USER) $::env(KEYSPACE_PASSWORD)\r\n"
    flush $fd
    if {[set reply [gets $fd]] ne "+OK\r"} {error "AUTH has failed: $reply"}
    fconfigure $fd -translation auto
    return $fd
}


# Appended to a temporary copy of the suite's test.tcl. A failed test may leave a transaction open or
# a client blocked, which would fail the following tests too.
rename test test_without_cleanup
proc test {args} {
    if {[uplevel 1 {info exists rd_sg}]} follow_protocol
    set failed_before $::num_failed
    uplevel 1 [list test_without_cleanup {*}$args]
    if {$::num_failed == $failed_before} return
    reconnect
    catch {r script kill}
    foreach {_ id} [regexp -all -inline -line {^id=(\d+) .* flags=\w*[bP]} [r client list]] {
        r client kill id $id
    }
    if {[uplevel 1 {info exists rd_sg}]} {uplevel 1 $::reopen_tracking_clients}
}

# The tests of tracking share three more connections, and the protocol version of the first one.
set ::reopen_tracking_clients {
    foreach shared_client [list $rd $rd_sg $rd_redirection] {catch {$shared_client close}}
    set rd [valkey_deferring_client]
    set rd_sg [valkey_client]
    set rd_redirection [valkey_deferring_client]
    $rd_redirection client id
    set redir_id [$rd_redirection read]
    $rd_redirection subscribe __redis__:invalidate
    $rd_redirection read
    r hello $::last_protocol
}
set ::last_protocol 2
proc note_protocol {command _} {
    regexp -nocase {^r hello ([23])$} $command -> ::last_protocol
}
proc follow_protocol {} {
    if {[trace info execution r] eq {}} {trace add execution r enter note_protocol}
}

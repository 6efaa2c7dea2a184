
# Appended to a temporary copy of the suite's test.tcl. A failed test may leave a transaction open or
# a client blocked, which would fail the following tests too.
rename test test_without_cleanup
proc test {args} {
    set failed_before $::num_failed
    uplevel 1 [list test_without_cleanup {*}$args]
    if {$::num_failed == $failed_before} return
    reconnect
    foreach {_ id} [regexp -all -inline -line {^id=(\d+) .* flags=\w*[bP]} [r client list]] {
        r client kill id $id
    }
}

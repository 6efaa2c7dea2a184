//! Goal: a dial to an address of the other IP version fails with an error that names the remedy.
//! Method: an IPv4 endpoint dials `::1`. The dual-stack case is in
//! `tests/cluster/deployment/host_names.rs`.

use std::net::{Ipv6Addr, SocketAddr};

use super::fixture::*;
use crate::*;

#[test]
fn an_address_of_the_other_ip_version_fails_with_the_remedy() {
    on_one_thread(async {
        let credentials = TestCa::new("ours").credentials(SERVER_2);
        let endpoint = dialler(credentials, EndpointOptions::default());
        let to = SocketAddr::from((Ipv6Addr::LOCALHOST, endpoint.address().expect("bound").port()));
        let Err(error) = endpoint.dial(to, &identity(SERVER_1), hello()).await else {
            panic!("an IPv4 socket has reached {to}");
        };
        assert!(error.to_string().contains("listen on [::]"), "{error}");
    });
}

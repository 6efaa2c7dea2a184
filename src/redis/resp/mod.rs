//! RESP2 and RESP3, Redis's wire protocol: parsing and encoding, without I/O.

pub mod failure;
pub mod number;
pub mod parser;
pub mod reply;

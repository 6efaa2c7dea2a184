//! Goal: the deliveries that a full server allows store a bounded amount of consumer data.
//! Method: reads at the limits on the length of a name and on the number of consumers.

use super::*;
use crate::operation::OperationAccess;
use crate::stream::groups::IMPLICIT_CONSUMERS_MAX;

#[test]
fn a_long_consumer_name_counts_as_data() {
    for (bytes, access) in [(256, OperationAccess::Consume), (257, OperationAccess::Store)] {
        let read = StreamGroupRead { consumer: vec![b'c'; bytes].into(), ..group_read("", 1, 1) };
        assert_eq!(StreamOperation::ReadGroup(read).access(), access);
    }
}

#[test]
fn deliveries_create_a_bounded_number_of_consumers() {
    let mut stream = TestStream::filled(MemoryCollection::default(), 3);
    let consumer =
        |it: u64| StreamConsumer { name: it.to_string().into(), seen_time: 0, active_time: None };
    let consumers = (1..IMPLICIT_CONSUMERS_MAX).map(consumer).collect();
    stream.run(StreamOperation::RestoreConsumers { group: GROUP, consumers });
    assert_eq!(stream.entries(read_new("last", 1, 1)).len(), 1);
    assert_eq!(stream.run(read_new("new", 1, 1)), StreamReply::Failed(StreamFailure::NoConsumer));
    assert_eq!(stream.entries(read_new("last", 1, 1)).len(), 1);
    stream.run(StreamOperation::CreateConsumer { group: GROUP, consumer: "new".into(), now: 1 });
    assert_eq!(stream.entries(read_new("new", 1, 1)).len(), 1);
}

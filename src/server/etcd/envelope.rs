//! Compatibility with 0.1.1 for values that it does not know.
//!
//! That version refuses to start if a key under `PREFIX/CLUSTER/` is not a page `rows/KIND.PAGE`,
//! and an etcd role may grant nothing outside that prefix. So every newer value has such a key, and
//! follows an empty page. 0.1.1 reads the empty page and ignores the rest.

/// Format 1, and a map without entries.
const EMPTY_PAGE: [u8; 2] = [1, 0];

pub fn wrap(value: &[u8]) -> Vec<u8> {
    [&EMPTY_PAGE, value].concat()
}

/// None if there is no value: 0.1.1 empties all pages when it moves the state out of etcd.
pub fn unwrap(stored: &[u8]) -> Option<&[u8]> {
    stored.strip_prefix(&EMPTY_PAGE).filter(|it| !it.is_empty())
}

#[cfg(test)]
mod tests {
    //! Goal: 0.1.1 sees an empty page, and 0.2.0 no optional one.
    //! Method: the decoder of pages, which has not changed.

    use super::super::{EtcdKeyValue, RowPage, encoded, page, page_key, page_of, parse_keys};
    use super::*;

    #[test]
    fn an_envelope_is_an_empty_page() {
        let wrapped = wrap(b"anything");
        assert_eq!(page("a", &wrapped).expect("it decodes"), RowPage::new());
        assert_eq!(unwrap(&wrapped), Some(&b"anything"[..]));
        assert_eq!(unwrap(&encoded(&RowPage::new())), None);
    }

    #[test]
    fn an_optional_page_is_found_although_it_is_not_page_0() {
        let (id, rows) = (page_of(64, 0), RowPage::from([(0, vec![1])]));
        let (key, value) = (page_key("", id).into_bytes(), wrap(&encoded(&rows)));
        let found = vec![EtcdKeyValue { key, value, ..EtcdKeyValue::default() }];
        let (_, pages, _) = parse_keys("", found).expect("it decodes");
        assert_eq!(Vec::from_iter(pages), [((64, 1), rows)]);
    }
}

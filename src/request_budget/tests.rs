use std::future::poll_fn;

use super::*;

#[tokio::test]
async fn a_long_response_is_handed_over_in_parts() {
    let mut left = 2 * PART_BYTES + 1;
    let mut sending = Sending::new(vec![7; left].into(), None);
    while left > 0 {
        assert_eq!(sending.size_hint().exact(), Some(left as u64));
        assert!(!sending.is_end_stream());
        let frame = poll_fn(|context| Pin::new(&mut sending).poll_frame(context)).await;
        let part = frame.expect("more is left").expect("it is in memory").into_data().expect("bytes");
        assert_eq!(part, vec![7; left.min(PART_BYTES)]);
        left -= part.len();
    }
    assert!(sending.is_end_stream());
}

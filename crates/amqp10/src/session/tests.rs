//! Sessions, talked to as a client does.

use std::borrow::Cow;

use amqp::Outbox;
use bytes::{Bytes, BytesMut};

use super::*;
use crate::convert::Payload;
use crate::frame::{FrameDecoder, FrameKind};
use crate::performative::{Attach, LinkFlow, SENDER_SETTLED, Transfer};
use crate::value::{Items, Reader};

const BEGIN: Begin = Begin { next_outgoing_id: 0, incoming_window: 2, handle_max: Some(7) };

fn session() -> Session {
    Session::new(3, &BEGIN, 255, 512, false)
}

fn attach(handle: u32, is_receiver: bool) -> Attach<'static> {
    Attach {
        name: "link",
        handle,
        is_receiver,
        sender_settles: None,
        receiver_settles: None,
        source: Value::Null,
        target: Value::Null,
        resumes: false,
        initial_delivery_count: Some(0),
        max_message_size: None,
        properties: Items::default(),
    }
}

/// Frames as descriptor, fields in short, and the length of the payload.
fn frames(mut bytes: &[u8]) -> Vec<(u64, String, usize)> {
    let decoder = FrameDecoder { kind: FrameKind::Amqp, max_frame_size: u32::MAX };
    let mut frames = Vec::new();
    while let Some((frame, used)) = decoder.decode(bytes).expect("frames of ours are good") {
        assert_eq!(frame.channel, 3);
        let mut reader = Reader::new(frame.body);
        let Ok(Value::Described(described)) = reader.value() else { panic!("no performative") };
        let (Value::Ulong(code), Ok(Value::List(fields))) = (described.descriptor(), described.value()) else {
            panic!("no composite value")
        };
        let fields: Vec<String> = fields.iter().map(|field| format!("{:?}", field.expect("a value"))).collect();
        frames.push((code, fields.join(" "), reader.rest().len()));
        bytes = &bytes[used..];
    }
    assert_eq!(bytes, b"");
    frames
}

fn written(write: impl FnOnce(&mut BytesMut)) -> Vec<(u64, String, usize)> {
    let mut out = BytesMut::new();
    write(&mut out);
    frames(&out)
}

fn pumped(session: &mut Session) -> (Vec<(u64, String, usize)>, usize) {
    let mut out = Outbox::new();
    let cost = session.pump(&mut out);
    let mut slices = [std::io::IoSlice::new(&[]); 64];
    let filled = out.io_slices(&mut slices);
    let bytes: Vec<u8> = slices[..filled].iter().flat_map(|slice| slice.iter().copied()).collect();
    (frames(&bytes), cost)
}

/// A session with a link 0 on which the client sends.
fn with_sender(settles: Option<u8>) -> Session {
    let mut session = session();
    let link = LinkRequest::new(&Attach { sender_settles: settles, ..attach(0, false) });
    session.attach_sender(&link, End::AsAsked, &[], 1000, &mut BytesMut::new());
    session
}

fn transfer(id: u32) -> Transfer<'static> {
    Transfer { delivery_id: Some(id), ..Transfer::default() }
}

#[test]
fn a_link_to_send_gets_credit_and_more_when_half_is_used_and_outcomes_are_told() {
    let mut session = session();
    let link = LinkRequest::new(&attach(0, false));
    let answer = written(|out| session.attach_sender(&link, End::AsAsked, &[], 1000, out));
    assert_eq!(answer.iter().map(|(code, ..)| *code).collect::<Vec<_>>(), [code::ATTACH, code::FLOW]);
    assert_eq!(answer[1].1, "0ui 400ui 0ui 4294967295ui 0ui 0ui 170ui");
    for id in 0..84 {
        let arrived = session.transfer(&transfer(id), b"m").expect("it may").expect("it is whole");
        assert_eq!((arrived.delivery_id, arrived.settled), (id, false));
        assert_eq!(written(|out| session.handled(0, true, out)), []);
    }
    assert!(session.transfer(&transfer(84), b"m").is_ok());
    let flow = written(|out| session.handled(0, true, out));
    assert_eq!(flow[0].1, "85ui 315ui 0ui 4294967295ui 0ui 85ui 170ui");
    // Nobody knows what became of the others, so there is no more credit than that.
    for id in 85..255 {
        assert!(session.transfer(&transfer(id), b"m").is_ok());
        assert_eq!(written(|out| session.handled(0, true, out)), [], "{id}");
    }
    let refused = session.transfer(&transfer(255), b"m");
    assert!(matches!(refused, Err(Fault::Link(0, error)) if error.condition == Condition::TransferLimitExceeded));
    assert_eq!(
        written(|out| session.confirmed(0, 86, out))[0].1,
        "256ui 144ui 0ui 4294967295ui 0ui 255ui 340ui",
        "it could use more"
    );
}

#[test]
fn outcomes_in_a_row_are_told_together() {
    let session = session();
    let full = Fate::Rejected(Error::new(Condition::ResourceLimitExceeded, "full"));
    let fates = [(u32::MAX, &Fate::Accepted), (0, &Fate::Accepted), (1, &full), (3, &Fate::Released)];
    let told = written(|out| session.tell_fates(fates.into_iter(), out));
    let texts: Vec<&str> = told.iter().map(|(_, text, _)| &**text).collect();
    let expected =
        ["true 4294967295ui 0ui true 36ul(..)", "true 1ui null true 37ul(..)", "true 3ui null true 38ul(..)"];
    assert_eq!(texts, expected);
}

#[test]
fn a_message_in_parts_is_put_together_and_its_parts_must_agree() {
    let mut session = with_sender(None);
    let first = Transfer { more: true, settled: Some(true), ..transfer(5) };
    assert_eq!(session.transfer(&first, b"one"), Ok(None));
    let rest = Transfer { more: true, ..Transfer::default() };
    assert_eq!(session.transfer(&rest, b"two"), Ok(None));
    let arrived = session.transfer(&Transfer::default(), b"").expect("it may").expect("it is whole");
    assert_eq!((arrived.delivery_id, arrived.settled, arrived.message), (5, true, Cow::Borrowed(&b"onetwo"[..])));
    assert_eq!(session.transfer(&first, b"given"), Ok(None));
    assert_eq!(session.transfer(&Transfer { aborted: true, ..Transfer::default() }, b""), Ok(None), "given up");
    assert_eq!(session.transfer(&first, b"one"), Ok(None));
    assert!(matches!(session.transfer(&transfer(6), b"two"), Err(Fault::Link(0, _))));
    let large = session.transfer(&Transfer::default(), &[0; 998]);
    assert!(matches!(large, Err(Fault::Session(error)) if error.condition == Condition::MessageSizeExceeded));
}

#[test]
fn how_a_sender_settles_is_not_changed_on_the_way() {
    let mut session = with_sender(Some(SENDER_SETTLED));
    let Err(Fault::Link(0, error)) = session.transfer(&transfer(0), b"m") else { panic!("refused") };
    let text = "sender settle mode is 'settled' but transfer settled flag is interpreted as being 'false'";
    assert_eq!((error.condition, &*error.description), (Condition::InvalidField, text));
    let mut session = with_sender(None);
    let second = Transfer { receiver_settles: Some(1), ..transfer(0) };
    assert!(
        matches!(session.transfer(&second, b"m"), Err(Fault::Link(0, error)) if error.condition == Condition::NotImplemented)
    );
}

#[test]
fn a_closed_window_lets_in_what_was_on_its_way_and_no_more() {
    let mut session = with_sender(None);
    assert_eq!(written(|out| session.set_closed(true, out))[0].1, "0ui 0ui 0ui 4294967295ui");
    assert_eq!(written(|out| session.set_closed(true, out)), [], "it knows");
    for id in 0..INCOMING_WINDOW {
        let late = Transfer { more: true, delivery_id: Some(0), ..Transfer::default() };
        assert_eq!(session.transfer(&late, b""), Ok(None), "{id}");
        assert_eq!(written(|out| session.replenish(out)), []);
    }
    let too_much = session.transfer(&Transfer::default(), b"");
    assert!(matches!(too_much, Err(Fault::Session(error)) if error.condition == Condition::WindowViolation));
    assert_eq!(written(|out| session.set_closed(false, out))[0].1, "401ui 400ui 0ui 4294967295ui");
}

/// A session with a link 1 on which the client receives.
fn with_receiver(settles: Option<u8>, max_message_size: Option<u64>) -> Session {
    let mut session = session();
    let link = LinkRequest::new(&Attach { sender_settles: settles, max_message_size, ..attach(1, true) });
    session.attach_receiver(&link, End::AsAsked, &[], &mut BytesMut::new());
    session
}

fn parcel(delivery_id: u32, bytes: usize) -> Parcel {
    let payload = Payload { head: Bytes::from(vec![1; bytes]), ..Payload::default() };
    Parcel { handle: 1, delivery_id, payload, cost: bytes }
}

fn flow(next_incoming_id: u32, incoming_window: u32, link: Option<LinkFlow>) -> Flow {
    Flow { next_incoming_id: Some(next_incoming_id), incoming_window, next_outgoing_id: 0, link }
}

#[test]
fn messages_wait_for_the_window_and_flows_behind_them() {
    let mut session = with_receiver(None, None);
    let credit = LinkFlow { handle: 1, delivery_count: Some(0), credit: 5, drain: true, echo: false };
    let credit = session.flow(&flow(0, 2, Some(credit))).expect("a good flow").expect("it speaks of the link");
    assert_eq!(credit, Credit { handle: 1, limit: 5, drain: true, echo: false });
    session.set_limit(1, credit.limit);
    for id in 0..3 {
        session.send(parcel(id, 10)).expect("no limit");
    }
    session.give_up(1, 2);
    session.tell_link(1, 0, true, None);
    let (sent, cost) = pumped(&mut session);
    assert_eq!((sent.len(), cost), (2, 20));
    assert_eq!(sent[1].1, "1ui 1ui x[0, 0, 0, 1] 0ui false false");
    assert_eq!(session.flow(&flow(2, 1, None)), Ok(None));
    let (sent, cost) = pumped(&mut session);
    assert_eq!((sent.len(), cost), (2, 10));
    assert_eq!(sent[1].1, "0ui 400ui 3ui 4294967295ui 1ui 5ui 0ui 0ui true false");
}

#[test]
fn a_large_message_takes_as_many_frames_as_the_client_wants_and_stops_in_the_middle() {
    let mut session = with_receiver(Some(SENDER_SETTLED), None);
    session.send(parcel(0, 1200)).expect("no limit");
    let (sent, cost) = pumped(&mut session);
    assert_eq!((sent.len(), cost), (2, 0), "the window is 2");
    assert!(sent.iter().all(|(_, fields, _)| fields.ends_with("x[] 0ui true true")), "{sent:?}");
    assert_eq!(session.flow(&flow(2, 9, None)), Ok(None));
    let (rest, cost) = pumped(&mut session);
    assert_eq!((rest.len(), cost), (1, 1200));
    assert_eq!(sent.iter().chain(&rest).map(|(.., payload)| payload).sum::<usize>(), 1200);
}

#[test]
fn a_link_that_goes_takes_along_what_waits_for_it() {
    let mut session = with_receiver(None, Some(100));
    (0..4).for_each(|id| session.send(parcel(id, 10)).expect("small enough"));
    let large = session.send(parcel(4, 101));
    assert!(matches!(large, Err(Fault::Session(error)) if error.condition == Condition::MessageSizeExceeded));
    assert_eq!(session.forget(1), Some(40));
    assert_eq!(session.forget(1), None);
    assert_eq!(pumped(&mut session).0, []);
}

#[test]
fn credit_is_what_the_client_wants_beyond_what_it_has() {
    let mut session = with_receiver(None, None);
    session.set_limit(1, 3);
    (0..2).for_each(|id| session.send(parcel(id, 1)).expect("no limit"));
    assert_eq!(session.credit(1), 1);
    session.set_limit(1, 1);
    assert_eq!(session.credit(1), 0, "it took some back");
    session.set_limit(1, u32::MAX);
    assert_eq!(session.credit(1), 0, "more than half of all numbers is behind");
}

#[test]
fn what_speaks_of_nothing_ends_the_session() {
    let mut session = session();
    let ended = |result: Result<Option<Credit>, Fault>| match result {
        Err(Fault::Session(error)) => error.to_string(),
        other => panic!("{other:?}"),
    };
    let unknown = flow(0, 9, Some(LinkFlow { handle: 7, ..LinkFlow::default() }));
    assert_eq!(ended(session.flow(&unknown)), "amqp:session:unattached-handle Unattached link handle: 7");
    assert!(ended(session.flow(&flow(1, 9, None))).starts_with("amqp:session:window-violation"));
    let Err(Fault::Session(error)) = session.transfer(&transfer(0), b"") else { panic!("refused") };
    assert_eq!(error.to_string(), "amqp:session:unattached-handle Unknown link handle: 0");
    assert!(session.check_handle(7).is_ok());
    assert!(
        matches!(session.check_handle(8), Err(Fault::Session(error)) if error.condition == Condition::FramingError)
    );
    let session = with_receiver(None, None);
    assert!(matches!(session.check_handle(1), Err(Fault::Session(error)) if error.condition == Condition::HandleInUse));
}

#[test]
fn what_was_on_its_way_when_the_server_ended_a_link_means_nothing() {
    let mut session = session();
    let error = Error::new(Condition::NotFound, "no queue");
    written(|out| session.refuse(&LinkRequest::new(&attach(3, true)), &error, out));
    let credit = flow(0, 9, Some(LinkFlow { handle: 3, credit: 5, ..LinkFlow::default() }));
    assert!(matches!(session.flow(&credit), Ok(None)));
    let late = Transfer { handle: 3, ..transfer(0) };
    assert!(matches!(session.transfer(&late, b"m"), Ok(None)));
    // The client has answered.
    assert_eq!(session.forget(3), None);
    assert!(session.flow(&credit).is_err() && session.transfer(&late, b"m").is_err());
}

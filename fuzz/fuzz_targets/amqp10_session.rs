//! Any bytes as frames of a client of AMQP 1.0: a session takes them or says what is wrong, and what it answers are frames.

#![no_main]

use amqp10::Fault;
use amqp10::frame::{FrameDecoder, FrameKind};
use amqp10::performative::{Begin, Outcome, Performative};
use amqp10::session::{End, LinkRequest, Session};
use bytes::BytesMut;
use libfuzzer_sys::fuzz_target;

const DECODER: FrameDecoder = FrameDecoder { kind: FrameKind::Amqp, max_frame_size: 4096 };

fuzz_target!(|data: &[u8]| {
    let begin = Begin { next_outgoing_id: 0, incoming_window: 10, handle_max: None };
    let (mut session, mut out) = (Session::new(0, &begin, 7, 512, false), BytesMut::new());
    let mut rest = data;
    while let Ok(Some((frame, bytes))) = DECODER.decode(rest) {
        rest = &rest[bytes..];
        let Ok((performative, payload)) = Performative::decode(frame.body) else { continue };
        if handle(&mut session, performative, payload, &mut out).is_err() {
            break;
        }
    }
    let answers = FrameDecoder { max_frame_size: u32::MAX, ..DECODER };
    let mut said = &out[..];
    while let Some((frame, bytes)) = answers.decode(said).expect("frames of ours are good") {
        assert!(frame.body.is_empty() || Performative::decode(frame.body).is_ok());
        said = &said[bytes..];
    }
    assert!(said.is_empty());
});

fn handle(
    session: &mut Session,
    performative: Performative<'_>,
    payload: &[u8],
    out: &mut BytesMut,
) -> Result<(), Fault> {
    match performative {
        Performative::Attach(attach) => {
            session.check_handle(attach.handle)?;
            let link = LinkRequest::new(&attach);
            match link.check(attach.resumes) {
                Err(error) => session.refuse(&link, &error, out),
                Ok(()) if attach.is_receiver => {
                    let mut source = BytesMut::new();
                    link.source().encode_source(&mut source);
                    session.attach_receiver(&link, End::Encoded(&source), &["queue"], out);
                }
                Ok(()) => session.attach_sender(&link, End::AsAsked, &[], 1000, out),
            }
        }
        Performative::Transfer(transfer) => {
            if let Some(arrived) = session.transfer(&transfer, payload)? {
                assert!(arrived.message.len() <= 1000);
                session.handled(arrived.handle, true, out);
            }
            session.replenish(out);
        }
        Performative::Flow(flow) => {
            if let Some(credit) = session.flow(&flow)? {
                session.set_limit(credit.handle, credit.limit);
                session.tell_link(credit.handle, 0, credit.drain, Some(credit.drain));
            }
        }
        Performative::Disposition(disposition) => _ = Outcome::decode(disposition.state),
        Performative::Detach(detach) => _ = session.forget(detach.handle),
        _ => {}
    }
    Ok(())
}

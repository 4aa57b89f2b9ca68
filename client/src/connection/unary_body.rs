//! The body of a unary gRPC request or response, for the client and the store alike.
//!
//! ```text
//! compressed u8, length u32 big-endian, the message
//! ```
//!
//! tonic's codec is made for streams: it takes 8 KiB for each direction of each call, and copies into them.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;
use tonic::Status;

pub(super) const PREFIX_BYTES: usize = 5;

/// Collects the pieces of a body, which mostly has only one.
pub struct UnaryBody {
    first: Bytes,
    /// All pieces, once there are several.
    joined: BytesMut,
    message_bytes_max: usize,
}

impl UnaryBody {
    /// An empty one, for a message of at most so many bytes.
    #[must_use]
    pub fn new(message_bytes_max: usize) -> UnaryBody {
        UnaryBody { first: Bytes::new(), joined: BytesMut::new(), message_bytes_max }
    }

    /// The body with `message`.
    pub fn encode(message: &impl Message) -> Bytes {
        let length = message.encoded_len();
        let mut body = Vec::with_capacity(PREFIX_BYTES + length);
        body.put_u8(0);
        body.put_u32(length as u32);
        message.encode_raw(&mut body);
        body.into()
    }

    /// Adds a piece. Fails as soon as the body cannot be one message within the limit.
    pub fn push(&mut self, piece: Bytes) -> Result<(), Status> {
        if self.bytes().is_empty() {
            self.first = piece;
        } else if !piece.is_empty() {
            self.joined.put(std::mem::take(&mut self.first).chain(piece));
        }
        let Some((mut prefix, message)) = self.bytes().split_at_checked(PREFIX_BYTES) else {
            return Ok(());
        };
        let (compressed, length, most) =
            (prefix.get_u8() != 0, prefix.get_u32() as usize, self.message_bytes_max);
        if compressed {
            // A request that names an encoding was refused before its body was read.
            Err(Status::internal("the message is compressed, but the call names no encoding"))
        } else if length > most {
            Err(Status::out_of_range(format!("the message has {length} bytes: at most {most}")))
        } else if message.len() > length {
            Err(Status::internal("a unary call has more than one message"))
        } else {
            Ok(())
        }
    }

    /// The message, once the body has ended.
    pub fn decode<M: Message + Default>(self) -> Result<M, Status> {
        let mut body = if self.joined.is_empty() { self.first } else { self.joined.freeze() };
        let length = body.try_get_u8().and_then(|_| body.try_get_u32());
        if length != Ok(body.len() as u32) {
            return Err(Status::internal("the call has ended before its message"));
        }
        M::decode(body).map_err(|error| Status::internal(error.to_string()))
    }

    fn bytes(&self) -> &[u8] {
        if self.joined.is_empty() { &self.first } else { &self.joined }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pb;
    use tonic::Code;

    fn read<'a>(pieces: impl IntoIterator<Item = &'a [u8]>) -> Result<pb::Gets, Code> {
        let mut body = UnaryBody::new(20);
        let pushed = pieces.into_iter().try_for_each(|it| body.push(Bytes::copy_from_slice(it)));
        pushed.and_then(|()| body.decode()).map_err(|status| status.code())
    }

    #[test]
    fn a_message_comes_in_any_pieces_and_never_in_part() {
        let message = pb::Gets { keys: vec!["one".into(), "two".into()] };
        let body = UnaryBody::encode(&message);
        for cut in 0..body.len() {
            assert_eq!(read([&body[..cut], &[], &body[cut..], &[]]), Ok(message.clone()));
            assert_eq!(read(body.chunks(cut + 1)), Ok(message.clone()));
            assert_eq!(read([&body[..cut]]), Err(Code::Internal));
        }
        assert_eq!(read([&[0; 5][..]]), Ok(pb::Gets::default()));
    }

    #[test]
    fn what_is_not_one_plain_message_within_the_limit_is_refused() {
        assert_eq!(read([&[1, 0, 0, 0, 0][..]]), Err(Code::Internal));
        assert_eq!(read([&[0, 0, 0, 0, 21][..]]), Err(Code::OutOfRange));
        assert_eq!(read([&[0; 5][..], &[0; 5]]), Err(Code::Internal));
        assert_eq!(read([&[0, 0, 0, 0, 1, 0xff][..]]), Err(Code::Internal));
    }
}

//! Holds the packets of a service's addresses in the kernel, in the queues of its [`Rules`].

use crate::programs::shell::packet_rules::Rules;
use nix::sys::socket::{
    self, AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, sockopt,
};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

/// The kinds of messages of the subsystem for queues.
const PACKET: u16 = 3 << 8;
const CONFIGURE: u16 = PACKET | 2;
const VERDICTS: u16 = PACKET | 3;
/// The number of packets that may wait in each direction. The kernel drops further ones, and TCP
/// sends them again.
const PACKETS_MAX: u32 = 8192;

/// The packets of one direction, by the kernel's numbers.
#[derive(Clone, Copy, Default)]
struct Flow {
    newest: u32,
    released: u32,
}

/// The packets that wait.
pub(super) struct Queues {
    socket: OwnedFd,
    first: u16,
    /// The output, and the input.
    flows: [Flow; 2],
}

/// All output up to some moment.
#[derive(Clone, Copy)]
pub(super) struct Output(u32);

impl Queues {
    pub(super) fn open(rules: &Rules) -> io::Result<Queues> {
        let socket = socket::socket(
            AddressFamily::Netlink,
            SockType::Raw,
            SockFlag::SOCK_CLOEXEC,
            SockProtocol::NetlinkNetFilter,
        )?;
        socket::bind(socket.as_raw_fd(), &NetlinkAddr::new(0, 0))?;

        let _ = socket::setsockopt(&socket, sockopt::RcvBufForce, &(16 << 20));
        let queues = Queues {
            socket,
            first: rules.queue,
            flows: Default::default(),
        };
        for side in 0..2 {
            // Bind the queue, copy no payload, and set its length.
            let settings: [(u16, &[u8]); 3] = [
                (1, &[1, 0, 0, 0]),
                (2, &[0, 0, 0, 0, 1, 0, 0, 0]),
                (3, &PACKETS_MAX.to_be_bytes()),
            ];
            for (attribute, value) in settings {
                queues.tell(CONFIGURE, side, attribute, value)?;
            }
        }

        // Only a failure has an answer. The rules' packets may be there already.
        let mut first = [0; 20];
        let is_answered = socket::recv(
            queues.socket.as_raw_fd(),
            &mut first,
            MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_PEEK,
        )
        .is_ok();
        match (is_answered, &first[4..6]) {
            (true, kind) if kind != PACKET.to_ne_bytes() => Err(io::Error::other(format!(
                "the kernel refuses the queue {}",
                rules.queue
            ))),
            _ => Ok(queues),
        }
    }

    fn tell(&self, kind: u16, side: u16, attribute: u16, value: &[u8]) -> io::Result<()> {
        let length = 4 + value.len() as u16;
        let header = [
            &(20 + u32::from(length)).to_ne_bytes()[..],
            &kind.to_ne_bytes(),
            &1u16.to_ne_bytes(),
            &[0; 10],
        ]
        .concat();
        let message = [
            &header[..],
            &(self.first + side).to_be_bytes(),
            &length.to_ne_bytes(),
            &attribute.to_ne_bytes(),
            value,
        ]
        .concat();
        Ok(socket::send(self.socket.as_raw_fd(), &message, MsgFlags::empty()).map(drop)?)
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    fn accept_up_to(&mut self, side: u16, number: u32) {
        if std::mem::replace(&mut self.flows[usize::from(side)].released, number) != number {
            let _ = self.tell(
                VERDICTS,
                side,
                2,
                [1u32.to_be_bytes(), number.to_be_bytes()].as_flattened(),
            );
        }
    }

    fn receive(&mut self) {
        let mut message = [0; 512];
        loop {
            match socket::recv(
                self.socket.as_raw_fd(),
                &mut message,
                MsgFlags::MSG_DONTWAIT,
            ) {
                Ok(28..) if message[4..6] == PACKET.to_ne_bytes() => {
                    let side = u16::from_be_bytes([message[18], message[19]]) & 1;
                    self.flows[usize::from(side)].newest =
                        u32::from_be_bytes([message[24], message[25], message[26], message[27]]);
                }
                Ok(_) | Err(nix::Error::ENOBUFS) => {}
                Err(_) => return,
            }
        }
    }

    /// Lets all input through. Returns the output that waits.
    pub(super) fn admit(&mut self) -> Option<Output> {
        self.receive();
        self.accept_up_to(1, self.flows[1].newest);
        self.receive();
        let Flow { newest, released } = self.flows[0];
        (newest != released).then_some(Output(newest))
    }

    pub(super) fn release(&mut self, output: Output) {
        self.accept_up_to(0, output.0);
    }
}

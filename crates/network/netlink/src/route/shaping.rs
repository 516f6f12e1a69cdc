//! Traffic shaping with tc qdiscs and filters.

use std::io;

use super::Netlink;
use crate::socket::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, Payload};

const RTM_NEWQDISC: u16 = 36;
const RTM_NEWTFILTER: u16 = 44;

const TCA_KIND: u16 = 1;
const TCA_OPTIONS: u16 = 2;
const TCA_TBF_PARMS: u16 = 1;
const TCA_TBF_RATE64: u16 = 4;
const TCA_TBF_BURST: u16 = 6;
const TCA_U32_SEL: u16 = 5;
const TCA_U32_ACT: u16 = 7;
const TCA_ACT_KIND: u16 = 1;
const TCA_ACT_OPTIONS: u16 = 2;
const TCA_MIRRED_PARMS: u16 = 2;

const TC_H_ROOT: u32 = u32::MAX;
const TC_H_INGRESS: u32 = 0xffff_fff1;
/// The handle of the ingress qdisc.
const INGRESS: u32 = 0xffff_0000;
const LINKLAYER_ETHERNET: u8 = 1;
const U32_TERMINAL: u8 = 1;
const ACTION_STOLEN: i32 = 4;
const EGRESS_REDIRECT: i32 = 1;
/// Maximum queueing delay of a packet.
const LATENCY_MS: u64 = 25;

fn header(link: u32, handle: u32, parent: u32, info: u32) -> Payload {
    let mut m = Payload::default();
    m.raw(&[0; 4]);
    for value in [link, handle, parent, info] {
        m.raw(&value.to_ne_bytes());
    }
    m
}

impl Netlink {
    /// Lets a link send `burst` bytes at once and `rate` bytes a second.
    pub fn limit_sending(&mut self, link: u32, rate: u64, burst: u32) -> io::Result<()> {
        let queue = u32::try_from(rate * LATENCY_MS / 1000 + u64::from(burst)).unwrap_or(u32::MAX);
        let mut m = header(link, 1 << 16, TC_H_ROOT, 0);
        m.text(TCA_KIND, "tbf");
        m.nested(TCA_OPTIONS, |m| {
            let mut parameters = vec![0, LINKLAYER_ETHERNET, 0, 0, 0, 0, 0, 0];
            parameters.extend(u32::try_from(rate).unwrap_or(u32::MAX).to_ne_bytes());
            // No peak rate.
            parameters.extend([0; 12]);
            parameters.extend(queue.to_ne_bytes());
            parameters.extend([0; 8]);
            m.attr(TCA_TBF_PARMS, &parameters);
            m.u32(TCA_TBF_BURST, burst);
            if rate > u64::from(u32::MAX) {
                m.attr(TCA_TBF_RATE64, &rate.to_ne_bytes());
            }
        });
        self.socket.request(RTM_NEWQDISC, NLM_F_CREATE | NLM_F_REPLACE, &m)
    }

    /// Redirects a link's ingress traffic through another link.
    pub fn redirect_received(&mut self, link: u32, through: u32) -> io::Result<()> {
        let mut m = header(link, INGRESS, TC_H_INGRESS, 0);
        m.text(TCA_KIND, "ingress");
        match self.socket.request(RTM_NEWQDISC, NLM_F_CREATE | NLM_F_EXCL, &m) {
            Err(e) if e.raw_os_error() != Some(libc::EEXIST) => return Err(e),
            _ => {}
        }
        let all_protocols = u32::from((libc::ETH_P_ALL as u16).to_be());
        let mut m = header(link, 0, INGRESS, 1 << 16 | all_protocols);
        m.text(TCA_KIND, "u32");
        m.nested(TCA_OPTIONS, |m| {
            // A single match-all key.
            let mut selector = vec![U32_TERMINAL, 0, 1];
            selector.resize(32, 0);
            m.attr(TCA_U32_SEL, &selector);
            m.nested(TCA_U32_ACT, |m| {
                m.nested(1, |m| {
                    m.text(TCA_ACT_KIND, "mirred");
                    m.nested(TCA_ACT_OPTIONS, |m| {
                        let mut parameters = vec![0; 8];
                        for value in [ACTION_STOLEN, 0, 0, EGRESS_REDIRECT] {
                            parameters.extend(value.to_ne_bytes());
                        }
                        parameters.extend(through.to_ne_bytes());
                        m.attr(TCA_MIRRED_PARMS, &parameters);
                    });
                });
            });
        });
        self.socket.request(RTM_NEWTFILTER, NLM_F_CREATE | NLM_F_EXCL, &m)
    }
}

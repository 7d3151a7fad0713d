use std::fmt;
use std::time::Duration;

use hovercraft_core::Mode;
use hovercraft_multicast::gateway::GatewayConfig;
use hovercraft_multicast::router::{Choice, RouterConfig};
use r2p2::wire::Policy;

use super::cluster::is_routed;
use super::random::Sampler;
use crate::WorldConfig;

/// Client timeout behind a router, where lost datagrams aren't retransmitted.
const ROUTED_TIMEOUT: Duration = Duration::from_secs(2);

/// The gateway or router, and its faults.
#[derive(Clone, PartialEq, Debug)]
pub struct FrontendOptions {
    /// Gateway settings, if there is one.
    pub gateway: Option<GatewayConfig>,
    /// Router settings. See [`Options::router`](super::Options::router).
    pub router: Option<RouterConfig>,
    /// The frontend crashes and restarts.
    pub crashes: bool,
    /// The frontend is paused.
    pub pauses: bool,
    /// The frontend is cut off from some nodes.
    pub cuts: bool,
}

impl FrontendOptions {
    pub(super) fn generate(sampler: Sampler) -> Self {
        let has_gateway = sampler.chance("gateway", 0.3);
        let has_router = is_routed(sampler) || sampler.chance("router", 0.6);

        Self {
            gateway: has_gateway.then(|| GatewayConfig {
                in_flight_max: *sampler.pick("gateway in flight", &[1, 3, 10, 1024]),
                credit_deadline: Duration::from_millis(
                    *sampler.pick("gateway credit", &[20, 100, 1_000]),
                ),
                delay_target: sampler
                    .chance("gateway target", 0.3)
                    .then_some(Duration::from_millis(5)),
                ..GatewayConfig::default()
            }),
            router: has_router.then(|| RouterConfig {
                choice: *sampler.pick("router choice", &WEIGHTED_ROUTER_CHOICES),
                bound: sampler.range("router bound", 1..=3),
                credit_deadline: Duration::from_millis(
                    *sampler.pick("router credit", &[20, 100, 1_000]),
                ),
                in_flight_max: *sampler.pick("router in flight", &[2, 65_536, 65_536]),
                waiting_max: *sampler.pick("router waiting", &[2, 16_384, 16_384]),
                waiting_age_max: Duration::from_millis(*sampler.pick("router age", &[5, 100])),
                ..RouterConfig::default()
            }),
            crashes: sampler.chance("gateway crashes", 0.5),
            pauses: sampler.chance("gateway pauses", 0.3),
            cuts: sampler.chance("gateway cuts", 0.3),
        }
    }

    pub(super) fn router_in(&self, mode: Mode) -> Option<&RouterConfig> {
        match mode {
            Mode::Unreplicated => self.router.as_ref(),
            _ => None,
        }
    }

    pub(super) fn configure(&self, config: &mut WorldConfig, mode: Mode) {
        if let Some(router) = self.router_in(mode) {
            config.router = Some(router.clone());
            config.client.policy = Some(Policy::LoadBalanced);
            config.client.timeout = ROUTED_TIMEOUT;
            config.send_through_frontend();
        } else if let Some(gateway) = &self.gateway {
            config.set_gateway(gateway.clone());
        }
    }

    pub(super) fn describe(&self, f: &mut fmt::Formatter<'_>, mode: Mode) -> fmt::Result {
        let faults = format!(
            "crashes {}, pauses {}, cuts {}",
            self.crashes, self.pauses, self.cuts
        );

        if let Some(RouterConfig {
            choice,
            bound,
            credit_deadline,
            in_flight_max,
            waiting_max,
            waiting_age_max,
            ..
        }) = self.router_in(mode)
        {
            writeln!(
                f,
                "router     {choice:?}, at most {bound} requests per worker and {in_flight_max} \
                 in all, {waiting_max} wait for {waiting_age_max:?}, credit deadline \
                 {credit_deadline:?}; {faults}"
            )?;
        } else if let Some(GatewayConfig {
            in_flight_max,
            credit_deadline,
            delay_target,
            ..
        }) = self.gateway
        {
            writeln!(
                f,
                "gateway    at most {in_flight_max} requests in flight, credit deadline \
                 {credit_deadline:?}, delay target {delay_target:?}; {faults}"
            )?;
        }
        Ok(())
    }
}

const WEIGHTED_ROUTER_CHOICES: [Choice; 6] = {
    let mut choices = [Choice::Jbsq; 6];
    choices[3] = Choice::ShortestQueue;
    choices[4] = Choice::RoundRobin;
    choices[5] = Choice::Random;
    choices
};

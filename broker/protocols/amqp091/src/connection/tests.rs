mod budgets;
mod direct_reply;
mod flow;
mod fuzz;
mod lifecycle;
mod logins;
mod prefetch;
mod quotas;
mod statistics;
mod transactions;

type Broker = warren_testkit::harness::Broker<super::Connection>;

-- For wrk: orders with random keys, and one line of figures.
math.randomseed(tonumber(os.getenv("SEED")))
local random = math.random

function request()
  local key = string.format("%08x-%04x-4%03x-a%03x-%06x%06x",
    random(0, 0x7fffffff), random(0, 0xffff), random(0, 0xfff), random(0, 0xfff), random(0, 0xffffff), random(0, 0xffffff))
  local headers = { ["Idempotency-Key"] = key, ["Content-Type"] = "application/json" }
  return wrk.format("POST", "/orders", headers, '{"cart":"' .. key .. '","amount":4200}')
end

function done(summary, latency)
  local errors = summary.errors
  print(summary.requests - errors.status, summary.duration, errors.connect + errors.read + errors.write + errors.status + errors.timeout,
    latency:percentile(50), latency:percentile(99), latency:percentile(99.9))
end

# The Sidekiq worker for jobs.py, with a standard Sentinel configuration.

require "sidekiq"

sentinels = ENV.fetch("PORTS").split.map { |port| { host: "127.0.0.1", port: port.to_i, password: "sentinel" } }
Redis.silence_deprecations = true
Sidekiq.logger.level = Logger::FATAL
Sidekiq.configure_server do |config|
  config.redis = { url: "redis://:data@shop", sentinels: sentinels, role: :master }
end

class Job
  include Sidekiq::Worker

  def perform(number)
    Sidekiq.redis { |redis| redis.sadd?("done:sidekiq", number) }
  end
end

require "sidekiq"

redis = {
  url: "rediss://shop:#{ENV.fetch("PASSWORD")}@mymaster",
  sentinels: ENV.fetch("HOSTS").split.map { |host| { host:, port: 26379 } },
  ssl_params: { ca_file: ENV.fetch("CA") },
}
redis.merge!(connect_timeout: 1, read_timeout: 3) if ENV.fetch("TIMEOUTS") == "on"
Sidekiq.configure_server { |config| config.redis = redis }
Sidekiq.configure_client { |config| config.redis = redis }

def record(kind, text)
  File.write(ENV.fetch("EVENTS"), "#{Time.now.to_f} #{kind} #{text}\n", mode: "a")
end

class Work
  include Sidekiq::Job

  def perform(number) = record("done", number)
end

if $PROGRAM_NAME == __FILE__
  (0..).each do |number|
    break if File.exist?(ENV.fetch("STOP"))

    begin
      Work.perform_async(number)
      record("acknowledged", number)
    rescue StandardError => error
      record("error", "#{error.class}: #{error.message.split.join(" ")}")
    end
    sleep 0.1
  end
end

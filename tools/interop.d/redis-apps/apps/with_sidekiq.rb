require "sidekiq"

if (ports = ENV["SENTINEL_PORTS"])
  sentinels = ports.split.map { |port| { host: "127.0.0.1", port: Integer(port) } }
  url = "redis://queue/#{ENV.fetch("REDIS_URL").split("/").last}"
  Sidekiq.configure_server { |config| config.redis = { url:, sentinels:, role: :master } }
  Sidekiq.configure_client { |config| config.redis = { url:, sentinels:, role: :master } }
end

# Sidekiq has no results, so the job "result" is a plain one.
class Work
  include Sidekiq::Job
  sidekiq_retry_in { 1 }

  def perform(name, _padding = "")
    done = ENV.fetch("DONE_FILE")
    fails = name == "retried" && !File.read(done).include?("failed")
    File.write(done, fails ? "failed\n" : "#{name}\n", mode: "a")
    raise "planned failure" if fails
  end
end

if $PROGRAM_NAME == __FILE__
  Work.perform_async("retried")
  Work.perform_in(1, "scheduled")
  Integer(ENV.fetch("JOBS")).times do |name|
    Work.perform_async(name.to_s, "x" * Integer(ENV.fetch("JOB_BYTES")))
  rescue StandardError => error
    # A job is lost only after its acknowledgement.
    warn "application error: #{error.inspect}"
    sleep 0.5
    retry
  end
  Work.perform_async("result")
end

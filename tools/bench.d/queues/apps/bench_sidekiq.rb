require "sidekiq"

Redis.silence_deprecations = true if defined?(Redis) && Redis.respond_to?(:silence_deprecations=)
Sidekiq.logger.level = :warn
TIMES = File.open(ENV.fetch("TIMES_FILE"), "a")

def record_time = TIMES.syswrite("#{Time.now.to_f}\n")

class Work
  include Sidekiq::Job

  def perform(_number) = record_time
end

if $PROGRAM_NAME == __FILE__
  jobs, producers = %w[JOBS CONCURRENCY].map { |name| Integer(ENV.fetch(name)) }
  Sidekiq.configure_client { |config| config.redis = { url: ENV.fetch("REDIS_URL"), size: producers } }
  Sidekiq.redis(&:ping)
  record_time
  threads = producers.times.map do |first|
    Thread.new { first.step(jobs - 1, producers) { |number| Work.perform_async(number) } }
  end
  threads.each(&:join)
end

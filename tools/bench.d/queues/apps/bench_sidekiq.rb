require "sidekiq"

Redis.silence_deprecations = true if defined?(Redis) && Redis.respond_to?(:silence_deprecations=)
Sidekiq.logger.level = :warn
TIMES = File.open(ENV.fetch("TIMES_FILE"), "a")

class Work
  include Sidekiq::Job

  def perform(number) = TIMES.syswrite("#{Time.now.to_f} #{number}\n")
end

if $PROGRAM_NAME == __FILE__
  jobs, producers = %w[JOBS CONCURRENCY].map { |name| Integer(ENV.fetch(name)) }
  Sidekiq.configure_client { |config| config.redis = { url: ENV.fetch("REDIS_URL"), size: producers } }
  Sidekiq.redis(&:ping)
  rate = Float(ENV.fetch("RATE"))
  started = Time.now.to_f
  TIMES.syswrite("#{started}\n")
  threads = producers.times.map do |first|
    Thread.new do
      first.step(jobs - 1, producers) do |number|
        sleep([started + number / rate - Time.now.to_f, 0].max) if rate.positive?
        Work.perform_async(number)
      end
    end
  end
  threads.each(&:join)
end

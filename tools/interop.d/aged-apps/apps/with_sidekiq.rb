# deployment.py describes the protocol.
require "json"
require "sidekiq"
require "sidekiq/api"

SETTINGS = JSON.parse(ENV.fetch("SETTINGS"))
PAYLOAD = File.read(SETTINGS["payload"])
$stdout.sync = true

Sidekiq.configure_server do |config|
  config.logger.level = Logger::WARN
  options = config.respond_to?(:options) ? config.options : config
  options[:poll_interval_average] = 1
  options[:dead_timeout_in_seconds] = SETTINGS["lapse"] if SETTINGS["keep_age"]
  # The default would trim the history while it is being built.
  options[:dead_max_jobs] = SETTINGS.fetch("keep_count", 1_000_000_000)
  config.error_handlers.replace([proc { |error| warn "application error: #{error}" unless error.is_a?(PlannedFailure) }])
end

class PlannedFailure < StandardError; end

class Work
  include Sidekiq::Job
  sidekiq_options retry: 0

  def perform(name, payload)
    File.write(ENV.fetch("DONE_FILE"), "#{"corrupt-" if payload != PAYLOAD}#{name}\n", mode: "a")
    raise PlannedFailure if SETTINGS["history"]
  end
end

def answer(verb, request)
  case verb
  when "add"
    jobs = { "class" => Work, "args" => request["names"].map { |name| [name, PAYLOAD] }, "at" => request["due_at"] }
    Sidekiq::Client.push_bulk(jobs.compact).size
  when "empty" then Sidekiq::Queue.new.clear
  when "counts"
    dead = Sidekiq::DeadSet.new.size
    # A running job is not in the store.
    { waiting: Sidekiq::Queue.new.size + Sidekiq::ScheduledSet.new.size, active: 0,
      failed: Sidekiq::RetrySet.new.size + (SETTINGS["history"] ? 0 : dead), retained: dead }
  end
rescue StandardError => error
  abort "application error: #{verb}: #{error.inspect}"
end

if $PROGRAM_NAME == __FILE__
  puts "null"
  $stdin.each_line { |line| puts answer(*JSON.parse(line)).to_json }
end

require "sidekiq"

class Work
  include Sidekiq::Job

  def perform(name)
    File.write("done", "#{name}\n", mode: "a")
  end
end

if $PROGRAM_NAME == __FILE__
  (0..).each do |name|
    break if File.exist?("stop")
    name % 100 == 0 ? Work.perform_in(1, name) : Work.perform_async(name)
    File.write("sent", "#{name} #{Time.now.to_f}\n", mode: "a")
    sleep 0.005
  rescue StandardError => error
    # A job is lost only after its acknowledgement.
    warn "application error: #{error.inspect}"
    sleep 0.1
    retry
  end
end
